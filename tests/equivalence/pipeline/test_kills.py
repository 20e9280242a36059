"""SIGKILL anywhere: in every part of a step and every phase of a recovery, of one worker or several.

The job finishes, and every step has the bits of the run of one worker without faults.
"""

from itertools import cycle
from pathlib import Path

import pytest
from support.combinations import only
from support.training import Starter, check_rounds, digests, fault, history_of

from elaswave.run.events import Phase, StepPart


@pytest.mark.parametrize("ranks", only((0, 2), of=[(0, 2), (2, 0)]), ids=str)
def test_one_worker_in_every_part_of_a_step(starter: Starter, folder: Path, ranks: tuple[int, int]) -> None:
    rounds = [fault([rank], part) for part, rank in zip(StepPart, cycle(ranks))]
    check_rounds(starter, folder, rounds, apart=3)


@pytest.mark.slow
def test_two_at_once(starter: Starter, folder: Path) -> None:
    """One that hears of the other's death before its own is spared."""
    check_rounds(starter, folder, [fault([1, 2], part, until=3) for part in ("backward", "vote", "gather", "snapshot")])


@pytest.mark.parametrize("victims", only(([2], [1, 2]), of=[([2], [1, 2]), ([1, 2], [2])]), ids=str)
def test_a_committed_step_is_never_computed_again(
    starter: Starter, folder: Path, victims: tuple[list[int], list[int]]
) -> None:
    """At the first of these points, no snapshot has been stepped yet."""
    rounds = [fault(ranks, part, until=3) for part, ranks in zip(("snapshot", "forward", "backward"), cycle(victims))]
    history = check_rounds(starter, folder, rounds)
    committed = {kill.step - 1 for kill in history.faults if kill.what == "kill"}
    assert {one.step for one in history.recovered if one.lost} == committed


def test_a_step_that_a_recovery_commits_has_all_its_copies(
    starter: Starter, folder: Path, reference: dict[int, str]
) -> None:
    """The second victim has the only copy of the first one's shard, and is lost before the next vote."""
    faults = fault([1], "commit", 3) + fault([2], "forward", 4)
    history = history_of(starter, folder, faults=faults, replace=False, overrides=["--snapshot.copies=1"])
    assert digests(history) == reference
    assert len(history.faults) == 2


@pytest.mark.parametrize("ranks", only((0, 3), of=[(0, 3), (3, 0)]), ids=str)
def test_another_one_in_every_phase_of_the_recovery(starter: Starter, folder: Path, ranks: tuple[int, int]) -> None:
    rounds = [fault([1], "backward") + fault([second], phase) for phase, second in zip(Phase, cycle(ranks))]
    check_rounds(starter, folder, rounds)


@pytest.mark.parametrize("stage", ["backward", "gather"])
def test_without_replacement(starter: Starter, folder: Path, reference: dict[int, str], stage: str) -> None:
    history = history_of(starter, folder, faults=fault([1], stage, 2) + fault([3], "reduce", 4), replace=False)
    assert digests(history) == reference
    assert len(history.faults) == 2
    assert len(history.views[-2].members if not history.views[-1].members else history.views[-1].members) <= 2
