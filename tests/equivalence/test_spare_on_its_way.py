"""A worker that dies again: the others know by then how soon its replacement comes, and wait where that is faster."""

from pathlib import Path

import pytest
from support import given_times
from support.training import MiniJob, Starter, digests, fault, history_of, wait_until

from elaswave.core.choice import Choice
from elaswave.faults.coordination import release
from elaswave.launch.launch_settings import TRAINER_MODULE
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

STEPS = 10
HOLD = 0
"""Number of the fault that holds the survivor, so that it does not finish before the first replacement comes."""


@pytest.mark.slow
def test_the_first_loss_is_not_waited_for_and_the_second_is(starter: Starter, folder: Path, tmp_path: Path) -> None:
    reference = digests(history_of(starter, tmp_path / "one", workers=1, steps=STEPS))
    faults = fault([0], "forward", 3, "hold") + fault([1], "backward", 2) + fault([1], "backward", 8)
    options = {"module": given_times.__name__, "variables": {given_times.MODULE: TRAINER_MODULE}, "replace": False}
    with MiniJob(starter, folder, workers=2, steps=STEPS, faults=faults, **options) as job:
        job.await_loss(Kind.RECOVERY)
        job.spawn(1)
        wait_until(lambda: job.all_have_joined)
        release(folder, HOLD)
        job.await_loss(Kind.SPAN)
        job.spawn(1)
        assert digests(job.wait()) == reference
    events = [event for event in Follower(folder).drain() if event.get("rank") == 0]
    first, second = (event for event in events if event["kind"] == Kind.RECOVERY and event["lost"])
    assert first["choice"] == Choice.SHRINK
    assert first["plan"].endswith("continuing with 1 worker")
    assert second["choice"] == Choice.SWAP, "it went on when the place was taken"
    assert "rank 1 replaced at once" in second["plan"]
