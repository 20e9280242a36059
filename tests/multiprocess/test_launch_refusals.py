"""What torchrun users are told when something cannot work, and that it ends instead of looping."""

import os
import signal

from support.launch_job import ToyJob

FAST = ("--rdzv-conf=suspicion_s=1.0,heartbeat_s=0.1",)


def test_workers_that_cannot_start_end_the_job(job: ToyJob):
    agent = job.torchrun(1, environment={"TOY_FAIL": "1"})
    assert job.ended(agent) == 1
    assert "Traceback" not in job.output(agent)
    assert "elaswave: error: every worker has failed before it could join" in job.output(agent)
    assert len(job.events) == 1


def test_wrong_options_are_one_line(job: ToyJob):
    agent = job.torchrun(1, options=["--rdzv-conf=suspicion=1"])
    assert job.ended(agent) == 1
    assert "elaswave: error: --rdzv-conf suspicion = '1': unknown key" in job.output(agent)
    assert "Traceback" not in job.output(agent)


def test_supervisors_stand_in_for_the_agent(job: ToyJob):
    agent = job.torchrun(2, options=FAST, environment={"ELASWAVE_FORCE_SUPERVISE": "1"})
    pids = job.wait_joined(range(2))
    assert "each worker gets a supervisor" in job.output(agent)

    mark = job.mark()
    os.kill(pids[1], signal.SIGKILL)
    replaced = job.wait_joined([1], mark)
    job.wait_view([0, 1], pids[0], mark)
    assert sorted(job.alive()) == sorted([pids[0], replaced[1]])

    agent.kill()
    for pid in (pids[0], replaced[1]):
        job.wait_dead(pid)
