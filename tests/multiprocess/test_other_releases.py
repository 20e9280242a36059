"""With a release of a framework that doesn't fit, an unedited script runs as under torchrun, and is told why."""

import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.launch_job import ToyJob
from support.warm import TESTS

SCRIPT = """
from accelerate import Accelerator
accelerator = Accelerator(cpu=True)
import torch.distributed as dist
dist.barrier()
print(f"{dist.get_world_size()} processes with {dist.get_backend()}")
"""
TRAINER = """
import torch
from transformers import Trainer, TrainingArguments
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}
torch.manual_seed(0)
arguments = TrainingArguments("out", max_steps=10, use_cpu=True, save_steps=4, logging_steps=1)
Trainer(Model(4, 1), arguments, train_dataset=[{"x": x} for x in torch.randn(64, 4)]).train()
"""


def install_changed(file: str, old: str, new: str, folder: Path) -> None:
    """Make a package of links to the installed one, with one changed file."""
    package, *parts = file.split("/")
    installed, copy = Path(find_spec(package).origin).parent, folder / package
    for part in parts:
        copy.mkdir(parents=True)
        for path in installed.iterdir():
            if path.name not in (part, "__pycache__"):
                (copy / path.name).symlink_to(path)
        installed, copy = installed / part, copy / part
    assert old in installed.read_text()
    copy.write_text(installed.read_text().replace(old, new))


@pytest.mark.slow
def test_a_script_falls_back_and_one_line_names_the_release(job: ToyJob):
    packages = job.folder / "site-packages"
    install_changed("accelerate/accelerator.py", "self._optimizers", "self._optimizers_renamed", packages)
    (job.folder / "script.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "elaswave.cli.main", "run", "--workers", "2", "script.py"]
    agent = job.start(command, {"ELASWAVE_FORK_SERVER": "1", "PYTHONPATH": f"{packages}:{TESTS.parent}:{TESTS}"})
    assert job.ended(agent, timeout_s=250) == 0, job.story()
    output = job.output(agent)
    assert "2 processes with gloo" in output
    assert "Traceback" not in output
    (line,) = [line for line in output.splitlines() if "pip install" in line]
    assert "Accelerator._optimizers" in line
    assert "'accelerate==" in line


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_changed_loop_is_elastic_after_the_doctor_has_tried_it(job: ToyJob):
    packages = job.folder / "site-packages"
    install_changed("transformers/trainer.py", "epoch_iterator", "batches_of_epoch", packages)
    (job.folder / "script.py").write_text(TRAINER)
    variables = {"ELASWAVE_FORK_SERVER": "1", "PYTHONPATH": f"{packages}:{TESTS.parent}:{TESTS}"}

    def lines_of(verb: str, about: str) -> list[str]:
        command = [sys.executable, "-m", "elaswave.cli.main", verb, "--workers", "2", "script.py"]
        agent = job.start(command, variables | {"XDG_STATE_HOME": str(job.folder / "state")})
        assert job.ended(agent, timeout_s=600) == 0, job.story()
        return [line for line in job.output(agent).splitlines() if about in line]

    (line,) = lines_of("run", "doctor SCRIPT")
    assert "begins again" in line
    assert len(line) <= 200
    assert lines_of("doctor", "your later jobs on this host are elastic")
    (line,) = lines_of("run", "is not tested")
    assert "it has passed" in line
