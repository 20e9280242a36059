"""SIGKILL anywhere: in every part of a step and every phase of a recovery, of one worker or several.

The job finishes, and every step has the bits of the run of one worker that nobody harmed.
"""

import tomllib
from pathlib import Path

import pytest
from support.combinations import every_second
from support.training import MiniJob, Starter, as_soon_as, digests, fault

from elaswave.config import SnapshotMode
from elaswave.faults.orders import release
from elaswave.run.events import Phase, StepPart
from elaswave.run.monitor.history import History

STAGES = [str(stage) for stage in StepPart]
PHASES = [str(phase) for phase in Phase]
WORKERS = 4
HELD_S = 150
"""Longer than a busy machine takes to bring three workers back."""


def run(starter: Starter, folder: Path, faults: str, **options: object) -> History:
    with MiniJob(starter, folder, faults=faults, **options) as job:  # type: ignore[arg-type]
        history = job.wait()
        assert len(history.faults) == faults.count("[[fault]]") or "ranks = [1, 2]" in faults
        return history


def check(history: History, reference: dict[int, str]) -> None:
    assert digests(history) == reference


def test_healthy_run_of_four(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    check(run(starter, folder, ""), reference)


@pytest.mark.parametrize("ranks", [(0, 2), pytest.param((2, 0), marks=pytest.mark.slow)])
@pytest.mark.parametrize("stages", zip(STAGES[::2], STAGES[1::2], strict=True), ids="-".join)
def test_one_worker_and_later_another_in_every_part_of_a_step(
    starter: Starter, folder: Path, reference: dict[int, str], stages: tuple[str, str], ranks: tuple[int, int]
) -> None:
    check(run(starter, folder, fault([ranks[0]], stages[0], 2) + fault([ranks[1]], stages[1], 4)), reference)


@pytest.mark.parametrize("stage", every_second(STAGES[1::2]))
def test_two_at_once(starter: Starter, folder: Path, reference: dict[int, str], stage: str) -> None:
    check(run(starter, folder, fault([1, 2], stage)), reference)


@pytest.mark.parametrize(
    ("victims", "stage", "mode"),
    every_second([[2], [1, 2]], [StepPart.SNAPSHOT, StepPart.FORWARD, StepPart.BACKWARD], SnapshotMode),
)
def test_a_committed_step_is_never_computed_again(
    starter: Starter, folder: Path, reference: dict[int, str], victims: list[int], stage: str, mode: str
) -> None:
    """At the first of these points, the new state of the victims has not been sent to anybody."""
    history = run(starter, folder, fault(victims, stage, 4), overrides=["--snapshot.mode", mode])
    check(history, reference)
    assert {one.step for one in history.recovered if one.lost} == {3}


def test_a_step_that_a_recovery_commits_has_all_its_copies(
    starter: Starter, folder: Path, reference: dict[int, str]
) -> None:
    """The second victim has the only copy of the first one's shard, and is lost before the next vote."""
    faults = fault([1], "commit", 3) + fault([2], "forward", 4)
    check(run(starter, folder, faults, replace=False, overrides=["--snapshot.copies", "1"]), reference)


@pytest.mark.parametrize(("phase", "second"), every_second(PHASES, [0, 3]))
def test_another_one_in_every_phase_of_the_recovery(
    starter: Starter, folder: Path, reference: dict[int, str], phase: str, second: int
) -> None:
    check(run(starter, folder, fault([1], "backward") + fault([second], phase)), reference)


@pytest.mark.parametrize("stage", ["backward", "gather"])
def test_without_replacement(starter: Starter, folder: Path, reference: dict[int, str], stage: str) -> None:
    history = run(starter, folder, fault([1], stage, 2) + fault([3], "reduce", 4), replace=False)
    check(history, reference)
    assert len(history.views[-2].members if not history.views[-1].members else history.views[-1].members) <= 2


def test_down_to_one_and_back_up(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    """The last one is held until all others are back, however long they take; then one of these is lost again."""
    faults = fault([1], "forward", 2) + fault([2], "vote", 3) + fault([3], "commit", 4)
    held = len(tomllib.loads(faults)["fault"])
    faults += fault([0], "backward", 5, what="hold", for_s=HELD_S) + fault([1], "reduce", 6)
    patient = [f"--elasticity.hang_s={HELD_S}", f"--elasticity.collective_timeout_s={2 * HELD_S}"]
    with MiniJob(starter, folder, faults=faults, overrides=patient) as job:

        def all_are_back() -> bool:
            return len(job.statuses) == held and len(job.running) == WORKERS and job.all_have_joined

        with as_soon_as(all_are_back, lambda: release(folder, held)):
            history = job.wait()
    assert [found.what for found in history.faults] == ["kill", "kill", "kill", "hold", "kill"]
    check(history, reference)
