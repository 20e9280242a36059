"""What `elaswave run` makes of its command line."""

from pathlib import Path

import pytest
import torch

from elaswave.cli.main import main
from elaswave.config import load
from elaswave.launch.launch_settings import with_launcher_settings


@pytest.mark.parametrize(("device", "workers"), [("nvidiactl", 2), ("nvidia0", 3), ("kfd", 3), ("dri/renderD128", 3)])
def test_one_worker_for_each_accelerator(device: str, workers: int, torchrun, tmp_path: Path, monkeypatch):
    """Torch, which takes long to import, is asked only where the kernel shows a device."""
    (tmp_path / device).parent.mkdir(exist_ok=True)
    (tmp_path / device).touch()
    glob = Path.glob
    monkeypatch.setattr(Path, "glob", lambda path, name: glob(tmp_path if path == Path("/dev") else path, name))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 3)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("import elaswave")
    assert main(["run", "train.py"]) == 2, "the script has not joined a job"
    assert f"--nproc-per-node={workers}" in torchrun.commands[0]


def test_options_before_the_script_set_its_checkpoints_where_it_has_not_chosen(tmp_path, monkeypatch):
    jobs = []
    monkeypatch.setattr("elaswave.cli.run.run_to_end", lambda _config, job, *_, **__: jobs.append(job) or 1)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("pass")
    options = ["--checkpoint.every_steps=100", "--checkpoint.resume", "auto", "--elasticity.recheck=0"]
    main(["run", *options, "train.py", "--checkpoint", "mine.pt"])
    (job,) = jobs
    assert job.command == ("train.py", "--checkpoint", "mine.pt")
    checkpoint = with_launcher_settings(load(None, ["--checkpoint.every_steps=7"]), job.environment).checkpoint
    assert (checkpoint.every_steps, checkpoint.resume) == (7, "auto")
    assert with_launcher_settings(load(None, []), job.environment).elasticity.recheck == 0
    assert main(["run", "--checkpoint.every_steps=often", "train.py"]) == 2
