"""A bit that flips in memory is found, named and healed: in a live shard, in a copy, in the weights of a computation.

The job finishes with the bits of the run of one worker that nobody harmed, or it ends with an error that names what is
damaged; it never goes on in silence.
"""

import contextlib
from pathlib import Path

import pytest
from support.combinations import only
from support.training import MiniJob, Starter, check_rounds, digests, fault, history_of

from elaswave.errors import BenchError
from elaswave.launch.bootstrap import EXIT_REFUSED
from elaswave.reports.history import History
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind, Phase, StepPart

GRID = ("--parallelism.stages", "2")
QUIET = ("--snapshot.scrub_steps", "0")


def run(starter: Starter, folder: Path, faults: str, *overrides: str, **options: object) -> History:
    with MiniJob(starter, folder, faults=faults, overrides=overrides, **options) as job:  # type: ignore[arg-type]
        history = job.wait()
    assert len(history.faults) == faults.count("[[fault]]")
    return history


def named(folder: Path) -> set[tuple[object, ...]]:
    """What was found damaged: what, rank of the worker, shard or unit, step."""
    return {
        (event["damaged"], event["rank"], event.get("shard", event.get("unit")), event["step"])
        for event in Follower(folder).drain()
        if event["kind"] == Kind.ERROR and "damaged" in event
    }


def injected(folder: Path) -> list[dict]:
    return [event for event in Follower(folder).drain() if event["kind"] == Kind.FAULT and event["what"] == "flip"]


def causes(folder: Path) -> set[str]:
    return {event["cause"] for event in Follower(folder).drain() if event["kind"] == Kind.RECOVERY}


@pytest.mark.slow
@pytest.mark.parametrize("grid", [(), GRID])
def test_in_a_live_shard(starter: Starter, folder: Path, grid: tuple[str, ...]) -> None:
    rounds = [fault([2], part, what="flip") for part in StepPart]
    check_rounds(starter, folder, rounds, *grid, apart=2)
    flips = injected(folder)
    assert {flip["shard"] for flip in flips} == {2}
    assert {("own shard", 2, 2, flip["version"]) for flip in flips} <= named(folder)
    assert any("shards [2]" in cause for cause in causes(folder))


@pytest.mark.parametrize("grid", only(GRID, of=[(), GRID]))
def test_in_the_weights(starter: Starter, folder: Path, grid: tuple[str, ...]) -> None:
    rounds = [fault([1], part, what="flip", target="weights") for part in ("forward", "backward", "gather", "commit")]
    check_rounds(starter, folder, rounds, *grid, apart=2)
    harmful = [flip for flip in injected(folder) if flip["phase"] != "gather"]  # there, the step's weights are unused
    found = {(what, rank, step) for what, rank, _, step in named(folder)}
    assert found == {("weights", 1, flip["version"]) for flip in harmful}


@pytest.mark.slow
def test_in_weights_that_are_the_shard_itself(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    """A stage of one worker computes with its master weights."""
    history = run(starter, folder, fault([1], "backward", 3, "flip", target="weights"), "--parallelism.stages", "4")
    assert digests(history) == reference
    (flip,) = injected(folder)
    assert {what for what, rank, *_ in named(folder) if rank == 1} == {"own shard", "weights"}
    assert {step for *_, step in named(folder)} == {flip["version"]}


def test_a_single_worker_repairs_its_shard_its_weights_and_its_own_snapshot(
    starter: Starter, folder: Path, reference: dict[int, str]
) -> None:
    faults = fault([0], "backward", 2, "flip", target="weights") + fault([0], "step", 3, "flip")
    faults += fault([0], "snapshot", 5, "flip", target="copy")
    assert digests(run(starter, folder, faults, "--snapshot.scrub_steps=1", workers=1)) == reference
    assert named(folder) >= {("own shard", 0, 0, 1), ("own shard", 0, 0, 2), ("copy of shard", 0, 0, 4)}


@pytest.mark.slow
def test_beside_a_kill_and_during_its_recovery(starter: Starter, folder: Path) -> None:
    owner_waits_for_the_update = fault([2], "step", what="flip") + fault([1], "step")
    weights_before = fault([1], "forward", what="flip", target="weights") + fault([2], "reduce")
    phases = (Phase.DETECT, Phase.RESTORE, Phase.MIGRATE, Phase.RESUME)
    during = [fault([1], "backward") + fault([0], phase, what="flip") for phase in phases]
    check_rounds(starter, folder, [owner_waits_for_the_update, weights_before, *during], apart=3)
    assert ("own shard", 2, 2, 2) in named(folder)


@pytest.mark.slow
@pytest.mark.parametrize("grid", [GRID, ()])
def test_in_a_copy_that_is_needed(
    starter: Starter, folder: Path, reference: dict[int, str], grid: tuple[str, ...]
) -> None:
    """The owner of what is damaged dies: another copy is taken."""
    holder = 3 if not grid else 1
    faults = fault([holder], "vote", 3, "flip", target="copy", seed=1)
    history_of(starter, folder / "look", faults=faults, overrides=[*grid, *QUIET])
    (flip,) = injected(folder / "look")
    owner = flip["shard"]
    faults += fault([owner], "step", 3)
    assert digests(run(starter, folder / "run", faults, *grid, *QUIET)) == reference
    assert named(folder / "run") == {("copy of shard", holder, owner, 2)}


@pytest.fixture(scope="module")
def holders(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> list[int]:
    """Ranks that keep a copy of shard 1, in order: a fault's place in the list decides which bit it flips."""
    folder = tmp_path_factory.mktemp("holders") / "run"
    faults = "".join(fault([rank], "vote", 3, "flip", target="copy", shard=1) for rank in range(4))
    history_of(starter, folder, faults=faults, overrides=QUIET)
    found = sorted(event["rank"] for event in injected(folder))
    assert len(found) == 2
    return found


@pytest.mark.slow
def test_in_all_copies_of_a_worker_that_dies(starter: Starter, folder: Path, holders: list[int]) -> None:
    """Copies that replay steps from damaged ones are damaged too; when the owner dies, its state is gone.

    Some flips are undone by the rounding of the steps that follow. These two are not.
    """
    faults = "".join(fault([rank], "vote", 3, "flip", target="copy", shard=1) for rank in holders)
    faults += fault([1], "commit", 5)
    with MiniJob(starter, folder / "run", faults=faults, overrides=QUIET, replace=False) as job:
        while job.running:
            with contextlib.suppress(BenchError):
                job.wait(timeout_s=30)
        assert sorted(job.statuses) == [-9, EXIT_REFUSED, EXIT_REFUSED, EXIT_REFUSED], job.log()
        assert "shards [1] of step 5 are gone with all their snapshots; and damaged: " in job.log()  # what lacks least
        for rank in holders:
            assert f"copy of shard 1 of step 4 at rank {rank}" in job.log()


def test_scrubbing_finds_a_damaged_copy(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    """The flip comes before the holder's step, whose result a thread digests."""
    faults = fault([3], "snapshot", 4, "flip", target="copy")
    assert digests(run(starter, folder, faults, "--snapshot.scrub_steps=1")) == reference
    (flip,) = injected(folder)
    assert named(folder) == {("copy of shard", 3, flip["shard"], flip["version"] + 1)}
    assert any("snapshots of step 3" in cause for cause in causes(folder))
