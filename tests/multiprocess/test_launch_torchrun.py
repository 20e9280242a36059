"""Stock torchrun with our rendezvous: replaced workers, their logs, and spares."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launch_job import Event, ToyJob
from support.unkillable import held

from elaswave.launch import bootstrap

FAST = ("--rdzv-conf=suspicion_s=1.0,heartbeat_s=0.1,leave_timeout_s=10",)


@pytest.fixture
def job(tmp_path: Path) -> Iterator[ToyJob]:
    toy = ToyJob(tmp_path, {"ELASWAVE_SPARE_DELAY_S": "0.2"})
    yield toy
    toy.close()


def environment_of(pid: int) -> dict[str, str]:
    words = Path(f"/proc/{pid}/environ").read_text().split("\0")
    return dict(word.split("=", 1) for word in words if "=" in word)


def is_spare(event: Event) -> bool:
    return event["event"] == "started" and event["spare"]


@pytest.mark.slow
def test_one_node_replaces_only_the_dead_worker(job: ToyJob, tmp_path: Path):
    agent = job.torchrun(4, options=[*FAST, "--tee=3"])
    first = job.wait_joined(range(4))
    assert bootstrap.worker_variables({}).items() <= environment_of(first[0]).items()

    mark = job.mark()
    os.kill(first[1], signal.SIGKILL)
    job.wait_view([0, 2, 3], first[0], mark)
    replaced = job.wait_joined([1], mark)
    job.wait_view(range(4), first[0], mark)
    assert replaced[1] != first[1]

    mark = job.mark()
    os.kill(first[2], signal.SIGSTOP)
    job.wait_dead(first[2])
    replaced |= job.wait_joined([2], mark)
    job.wait_view(range(4), first[0], mark)

    assert sorted(job.alive()) == sorted([first[0], first[3], *replaced.values()])
    job.finish()
    assert job.ended(agent) == 0
    shown = job.output(agent)
    for pid in (*first.values(), *replaced.values()):
        assert f"with pid {pid} is in" in shown
    logs = "".join(path.read_text() for path in tmp_path.glob("logs/**/stdout*.log"))
    assert f"with pid {first[1]} is in" in logs, "the log of the dead worker was truncated"


def test_a_spare_takes_over_and_another_is_made(job: ToyJob):
    agent = job.torchrun(2, options=[*FAST, "--redirects=3", "--tee=1"], environment={"ELASWAVE_SPARES": "1"})
    first = job.wait_joined(range(2))
    spare = job.wait(is_spare)["pid"]
    job.wait(lambda event: event["event"] == "ready" and event["pid"] == spare)

    mark = job.mark()
    os.kill(first[1], signal.SIGKILL)
    assert job.wait_joined([1], mark)[1] == spare
    job.wait_view([0, 1], first[0], mark)
    successor = job.wait(job.after(mark, is_spare))["pid"]
    assert sorted(job.alive()) == sorted([first[0], spare, successor])

    job.finish()
    assert job.ended(agent) == 0
    job.wait_dead(successor)
    assert f"toy of rank 1 with pid {spare} is in" in job.output(agent)


@pytest.mark.slow
def test_a_spare_that_the_finished_job_dismisses_has_not_failed(job: ToyJob):
    last = job.folder / "last"
    agent = job.torchrun(1, options=FAST, environment={"ELASWAVE_SPARES": "1", "TOY_STAYS": str(last)})
    spare = job.wait(is_spare)["pid"]
    job.wait(lambda event: event["event"] == "ready" and event["pid"] == spare)
    job.finish()
    job.wait_until(lambda: not Path(f"/proc/{spare}").exists())  # the agent has seen its end
    last.touch()
    assert job.ended(agent) == 0
    assert "standbys end before" not in job.output(agent)


@pytest.mark.slow
def test_a_worker_that_cannot_be_killed_blocks_nothing_and_keeps_its_rank_free(job: ToyJob):
    agent = job.torchrun(3, options=[*FAST, "--monitor-interval=1000"])
    first = job.wait_joined(range(3))

    def wait_named(pid: int) -> None:
        job.wait_until(lambda: f"process {pid} can't be killed" in job.output(agent))

    with held(first[2]):
        with held(first[1]):
            mark = job.mark()
            for rank in (1, 2):
                os.kill(first[rank], signal.SIGKILL)
            for rank in (1, 2):
                wait_named(first[rank])
            os.kill(first[0], signal.SIGUSR2)  # which ends it
            job.wait_joined([0], mark)
            assert sum(event["event"] == "started" for event in job.events[mark:]) == 1
        job.wait_joined([1], mark)  # its process has gone after all
        job.finish()
        assert job.ended(agent) == 0


@pytest.mark.slow
def test_a_node_that_leaves_while_the_others_are_started_again_has_left_a_job_that_goes_on(job: ToyJob):
    pause = job.folder / "pause"
    options = [f"{FAST[0]},leave_status=75", "--monitor-interval=1000"]
    staying = job.torchrun(1, "2", options=options, environment={"TOY_PAUSE": str(pause)})
    leaving = job.torchrun(1, "2", options=options)
    job.wait_joined(range(2))
    mark = job.mark()
    pause.touch()
    job.wait(job.after(mark, lambda event: event["event"] == "started"))
    leaving.terminate()
    assert job.ended(leaving) == 75, job.story()
    staying.terminate()
    assert job.ended(staying) == 128 + signal.SIGTERM, job.story()
