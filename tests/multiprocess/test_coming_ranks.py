"""Under torchrun, the workers of all nodes learn whether a launcher still replaces a rank."""

import os
import signal

import pytest
from support.launch_job import ToyJob


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 1])
def test_a_rank_is_coming_until_its_restarts_are_used_up(job: ToyJob, workers: int):
    environment = {"TOY_COMING": "1", "ELASWAVE_SPARES": "0"}
    agents = [job.torchrun(workers, "2", restarts=1, environment=environment) for _ in range(2)]
    ranks = range(2 * workers)
    *survivors, victim = job.wait_joined(ranks).values()

    def lacks_victim(event, pid):
        return event["event"] == "coming" and event["pid"] == pid and ranks[-1] not in event["ranks"]

    mark = job.mark()
    os.kill(victim, signal.SIGKILL)
    (replacement,) = job.wait_joined([ranks[-1]], mark).values()
    for pid in survivors:
        job.wait_view(ranks, pid, job.wait(lambda event, pid=pid: lacks_victim(event, pid))["number"])
        assert {tuple(event["coming"]) for event in job.events if lacks_victim(event, pid)} == {(ranks[-1],)}

    mark = job.mark()
    os.kill(replacement, signal.SIGKILL)
    for pid in survivors:
        news = job.wait(job.after(mark, lambda event, pid=pid: lacks_victim(event, pid) and not event["coming"]))
        assert news["epoch"] == job.wait_view(ranks[:-1], pid, mark)["epoch"]
    job.finish()
    assert 0 in [job.ended(agent) for agent in agents]
