"""Every way of summing, cutting, copying and sending gives the bits it promises, through a loss; and what cannot be
survived ends the job with one clear error."""

import contextlib
import os
import re
import signal
from pathlib import Path

import pytest
from support.training import MiniJob, Starter, digests, fault

from elaswave.base.clock import Deadline
from elaswave.errors import BenchError
from elaswave.launch.bootstrap import EXIT_REFUSED
from elaswave.run.event_files import Follower

KILLS = fault([1], "backward", 3) + fault([2], "commit", 5)
SETTINGS = (
    "--snapshot.mode=gradient",
    "--parallelism.zero_layout=contiguous",
    "--elasticity.transport=tcp",
    "--snapshot.copies=1",
    "--snapshot.verify=false",
)


@pytest.mark.slow
def test_no_setting_changes_a_bit(starter: Starter, folder: Path, reference: dict[int, str]):
    with MiniJob(starter, folder, faults=KILLS, overrides=SETTINGS) as job:
        history = job.wait()
    assert len(history.faults) == 2
    assert digests(history) == reference


@pytest.mark.slow
def test_fast_sums_recover_too(starter: Starter, folder: Path):
    with MiniJob(starter, folder, faults=KILLS, overrides=["--training.numerics=fast"]) as job:
        history = job.wait()
    assert len(history.faults) == 2
    assert sorted(digests(history)) == list(range(1, 7))


@pytest.mark.slow
def test_state_that_is_gone_ends_the_job_with_one_error(starter: Starter, folder: Path):
    """Two neighbours die at once, and there was one copy of each shard."""
    with MiniJob(starter, folder, steps=1000, overrides=["--snapshot.copies=1"], replace=False) as job:
        deadline, follower = Deadline(30), Follower(folder)
        while not any(event["kind"] == "step_committed" and event["step"] == 3 for event in follower.poll()):
            assert not deadline.passed(), job.log()
        for pid, local_rank in job.running.items():
            if local_rank in (1, 2):
                os.kill(pid, signal.SIGKILL)
        while job.running:
            with contextlib.suppress(BenchError):  # one per worker that fails
                job.wait(timeout_s=30)
        assert sorted(job.statuses) == [-9, -9, EXIT_REFUSED, EXIT_REFUSED], job.log()
        told = set(re.findall(r"elaswave: error: (.*)", job.log()))
    assert len(told) == 1
    assert re.search(r"shards \[\d\] of step \d+ are gone with all their snapshots; .*snapshot.copies = 1", told.pop())
