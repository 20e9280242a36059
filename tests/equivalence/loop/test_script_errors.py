"""A job succeeds although a worker's script fails only if the others have done what it has left undone."""

import pytest
from support.torchrun_job import ROOT, TrainJob

SCRIPT = str(ROOT / "tests/support/scripts/failing_script.py")
STATUSES = {
    "after loop": 1,
    "start": 1,
    "between loops": 0,
    "start of a long job": 1,
    "last batch": 0,
    "earlier step": 0,
    "last step": 1,
    "after break": 1,
    "exit": 1,
    "after job": 1,
}
QUICK = ("after loop", "start", "between loops")


@pytest.mark.parametrize(
    "place", [place if place in QUICK else pytest.param(place, marks=pytest.mark.slow) for place in STATUSES]
)
def test_the_status_tells_whether_the_job_has_done_all(place: str, job: TrainJob):
    agent = job.torchrun(2, command=[SCRIPT, place])
    assert job.ended(agent) == STATUSES[place], job.outputs(3000)
    assert "the script's error" in job.output(agent)
    if STATUSES[place]:
        assert "elaswave: error: " in job.output(agent)


@pytest.mark.slow
def test_the_node_of_the_failed_worker_fails_also_if_it_has_no_other(job: TrainJob):
    agents = [job.torchrun(1, "2", command=[SCRIPT, "after loop on one"]) for _ in range(2)]
    assert sorted(map(job.ended, agents)) == [0, 1], job.outputs(3000)


@pytest.mark.slow
def test_a_task_in_which_one_main_worker_after_another_fails_is_no_success(job: TrainJob):
    agent = job.torchrun(3, command=[SCRIPT, "main between loops"])
    assert job.ended(agent) == 1, job.outputs(3000)
    assert "main workers in a row have failed after step 2: ValueError: the script's error" in job.output(agent)
