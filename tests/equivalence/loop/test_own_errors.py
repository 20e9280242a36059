"""An error in ElasWave's bookkeeping never costs the state: the job names it, and goes on or saves."""

import re

import pytest
from support.torchrun_job import ROOT, TrainJob

SCRIPT = str(ROOT / "tests/support/scripts/around_training_script.py")
PARTS = {
    "inspecting": "elaswave.script.variables.values.Values._leave_out_addresses",
    "capturing": "elaswave.script.variables.capture.watch.Watch.scan",
    "encoding": "elaswave.state.states.as_text",
    "admitting": "elaswave.script.loop.membership.admission.Admission.pass_state",
    "reporting": "elaswave.script.loop.reports.Reports._size_fields",
    "storing": "elaswave.integrations.trainer.progress.Progress.state_dict",
}
BREAKS = """
if step == 3 and not Path("died").exists():
    __import__("unittest.mock").mock.patch("{}", side_effect=TypeError("unforeseen")).start()
"""
KILLS = """
step == 4 and os.environ["RANK"] == "1" and die_once()
step == 6 and wait_for_two()
"""


def run(job: TrainJob, kind: str, during: str, settings: str = "") -> tuple[int, str]:
    variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0", "ELASWAVE_SETTINGS": settings, "DURING": during}
    agent = job.torchrun(2, command=[SCRIPT, kind, "10"], environment=variables)
    return job.ended(agent, timeout_s=150), job.output(agent)


@pytest.mark.slow
@pytest.mark.draw(2, always=["admitting-True"])
@pytest.mark.parametrize(
    ("part", "has_kill"),
    [
        ("inspecting", True),
        ("inspecting", False),
        ("capturing", False),
        ("encoding", False),
        ("encoding", True),
        ("admitting", True),
        ("reporting", False),
        ("reporting", True),
    ],
)
def test_the_job_goes_on_or_saves_a_step_from_which_it_resumes(part, has_kill, job: TrainJob):
    status, shown = run(job, "accelerate", BREAKS.format(PARTS[part]) + KILLS * has_kill)
    assert "unforeseen" in shown, shown
    if status:
        saved = re.search(r"step \d is saved.*(--checkpoint.resume=\S+)", shown)
        assert saved, shown
        status, shown = run(job, "accelerate", "", saved[1])
    assert status == 0, shown
    assert run(job, "accelerate", "")[0] == 0
    weights, of_healthy_job = (job.folder / "result").read_text().split()
    assert weights == of_healthy_job


@pytest.mark.slow
def test_the_weights_are_saved_if_no_checkpoint_can_be(job: TrainJob):
    status, shown = run(job, "trainer", BREAKS.format(PARTS["storing"]) + KILLS)
    assert status, shown
    assert "the trained weights are in" in shown, shown
    assert any(job.folder.rglob("weights.pt"))
