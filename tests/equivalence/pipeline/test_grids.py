"""Pipelines of any grid have the bits of one worker, with losses in every part of a step, in any order."""

from itertools import cycle
from pathlib import Path

import pytest
from support.combinations import only
from support.training import HELD_S, MiniJob, Starter, check_rounds, digests, fault, history_of, wait_until

from elaswave.faults.coordination import release
from elaswave.reports.summary import energy_of
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind, Phase, StepPart

TWO_STAGES = "--parallelism.stages=2"


@pytest.mark.slow
@pytest.mark.parametrize("victims", [([4], [0, 4]), ([0, 4], [4])], ids=str)
def test_replicas_that_work_apart(starter: Starter, folder: Path, victims: tuple[list[int], list[int]]) -> None:
    rounds = [fault(lost, part, until=3) for part, lost in zip(("forward", "reduce", "commit"), cycle(victims))]
    overrides = ("--parallelism.stages=3", "--parallelism.fluid=true", "--parallelism.schedule=1f1b-split")
    check_rounds(starter, folder, rounds, *overrides, workers=6)


@pytest.mark.parametrize("ranks", only((3, 0), of=[(3, 0), (0, 3)]), ids=str)
def test_one_worker_in_every_part_of_a_step(starter: Starter, folder: Path, ranks: tuple[int, int]) -> None:
    rounds = [fault([rank], part) for part, rank in zip(StepPart, cycle(ranks))]
    check_rounds(starter, folder, rounds, TWO_STAGES, apart=3)


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 1])
def test_a_whole_stage_at_once(starter: Starter, folder: Path, first: int) -> None:
    check_rounds(starter, folder, [fault([1, 3], part, until=3) for part in [*StepPart][first::2]], TWO_STAGES)


@pytest.mark.parametrize("ranks", only((3, 0), of=[(3, 0), (0, 3)]), ids=str)
def test_another_one_in_every_phase_of_the_recovery(starter: Starter, folder: Path, ranks: tuple[int, int]) -> None:
    rounds = [fault([1], "backward") + fault([second], phase) for phase, second in zip(Phase, cycle(ranks))]
    check_rounds(starter, folder, rounds, TWO_STAGES)


@pytest.mark.slow
@pytest.mark.parametrize(("part", "rank"), [("step", 0), ("forward", 2), ("vote", 1), ("commit", 2)])
def test_a_failure_in_the_first_step_of_a_join_which_has_freed_older_state(
    starter: Starter, folder: Path, reference: dict[int, str], part: str, rank: int
) -> None:
    faults = fault([0], "forward", 3, what="hold", for_s=HELD_S) + fault([rank], part, 4)
    overrides = [TWO_STAGES, "--snapshot.copies=1", f"--elasticity.hang_s={HELD_S}"]
    with MiniJob(starter, folder, workers=2, faults=faults, overrides=overrides, replace=False) as job:
        wait_until(lambda: any(event["kind"] == Kind.FAULT for event in Follower(folder).drain()))
        job.add_node()
        wait_until(lambda: job.all_have_joined)
        release(folder, 0)
        history = job.wait()
    assert digests(history) == reference
    assert len(history.faults) == 2


@pytest.mark.smoke
def test_down_to_one_and_back_up(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    faults = fault([1], "forward", 2) + fault([2], "vote", 3) + fault([3], "commit", 4) + fault([1], "reduce", 5)
    history = history_of(starter, folder, faults=faults, overrides=[TWO_STAGES])
    assert digests(history) == reference
    assert history.clocks == (), "clocks are left alone unless a setting asks"
    assert energy_of(history) is None, "clocks are left alone unless a setting asks"
