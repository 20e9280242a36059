"""A fault comes at every phase that its engine is said to have, and a scenario with any other is refused."""

from pathlib import Path

import pytest
from support.lazy import needs
from support.torchrun_job import ROOT, TrainJob
from support.training import MiniJob, Starter, fault

from elaswave.config import DEEPSPEED_MODEL_NAME, LOOP_MODEL_NAME
from elaswave.faults.fault import MISSING_POINTS, POINTS
from elaswave.launch.restarts.agent.restart_coordinator import AGAIN

ACCELERATE = """
import torch
from accelerate import Accelerator
accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.ones(16, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
for x in loader:
    accelerator.backward(model(x).sum())
    optimizer.step()
accelerator.end_training()
"""


def points_of(model_name: str) -> set[str]:
    return {*POINTS} - {*MISSING_POINTS[model_name]}


def everywhere(model_name: str) -> str:
    """A kill, and a fault without any effect at each point."""
    harmless = (fault([0], point, 2, "clock", jump_s=0) for point in points_of(model_name))
    return fault([1], "backward", 2) + "".join(harmless)


@pytest.mark.slow
def test_a_phase_that_the_engine_lacks_ends_an_unedited_script_before_its_first_step(job: TrainJob, tmp_path: Path):
    (tmp_path / "script.py").write_text(ACCELERATE)
    (tmp_path / "faults.toml").write_text(fault([1], "backward") + fault([0], "vote"))
    scenario = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml")}
    agent = job.torchrun(2, command=[str(tmp_path / "script.py")], environment=scenario)
    assert job.ended(agent) == 1, job.story()
    assert "fault.1.phase = 'vote': the engine of this job has no such phase; use one of forward" in job.output(agent)
    assert AGAIN not in job.output(agent)
    assert not job.history().commits


@pytest.mark.slow
@pytest.mark.parametrize(("script", "what"), [("loop_script.py", "apart"), ("sharded_script.py", "replicas")])
def test_a_loop_reaches_all_its_phases(script: str, what: str, job: TrainJob, tmp_path: Path):
    (tmp_path / "faults.toml").write_text(everywhere(LOOP_MODEL_NAME))
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "COMPLETE_AT": "4"}
    agent = job.torchrun(4, command=[str(ROOT / "tests/support/scripts" / script), what], environment=environment)
    assert job.ended(agent) == 0, job.story()
    assert {event.phase for event in job.history().faults} == points_of(LOOP_MODEL_NAME)


@needs("deepspeed", "deepspeed")
@pytest.mark.slow
def test_a_deepspeed_engine_reaches_all_its_phases(folder: Path):
    starter = Starter("support.frameworks.deepspeed_warm")
    options = {"module": "support.scripts.deepspeed_script", "overrides": ("--run.name", "stage-1"), "replace": False}
    try:
        with MiniJob(starter, folder, steps=4, workers=3, faults=everywhere(DEEPSPEED_MODEL_NAME), **options) as job:
            history = job.wait(200)
    finally:
        starter.close()
    assert {event.phase for event in history.faults} == points_of(DEEPSPEED_MODEL_NAME)
