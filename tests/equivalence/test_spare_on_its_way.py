"""A worker that dies again: the others know by then how soon its replacement comes, and wait where that is faster."""

from pathlib import Path

from support.training import MiniJob, Starter, digests, fault

from elaswave.engines.layers.planner.plan import Choice
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

CONFIG = """
[model]
name = "support.steady:{name}"
layers = 3
[data]
source = "support.steady:SteadyVectors"
[training]
steps = 5
train_batch_size = 16
micro_batch_size = 1
[optimizer]
warmup_steps = 2
[elasticity]
collective_timeout_s = 40
wait_for_workers_s = 40
"""
"""Steps are long beside the time that a process takes to start, on a busy machine too: one takes two workers 3.5 s, and
one by one worker is dearer than to wait."""


def test_the_first_loss_is_not_waited_for_and_the_second_is(starter: Starter, folder: Path, tmp_path: Path) -> None:
    with MiniJob(starter, tmp_path / "one", workers=1, config=CONFIG.format(name="Quick")) as job:
        reference = digests(job.wait())
    faults = fault([1], "backward", 2) + fault([1], "backward", 4)
    with MiniJob(starter, folder, workers=2, config=CONFIG.format(name="Patient"), faults=faults) as job:
        assert digests(job.wait()) == reference
    events = [e for e in Follower(folder).drain() if e["kind"] == Kind.RECOVERY and e["rank"] == 0 and e["lost"]]
    first, second = events
    is_late = first["choice"] == Choice.SHRINK  # on a busy machine, a loss may be noticed when the place is taken
    assert ("it is not known when" if is_late else "taken at once") in first["plan"]
    assert second["choice"] == Choice.SWAP, "it went on when the place was taken"
    assert "the place of rank 1 is taken" in second["plan"]
    alone = [e for e in Follower(folder).drain() if e["kind"] == Kind.STEP_COMMITTED and e["epoch"] == first["epoch"]]
    assert {e["rank"] for e in alone} == ({0} if is_late else {0, 1})
