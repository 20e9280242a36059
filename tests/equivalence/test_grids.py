"""Pipelines of any grid have the bits of one worker: healthy, with losses in every part of a step, in any order."""

from pathlib import Path

import pytest
from support.combinations import every_second
from support.training import HELD_S, MiniJob, Starter, digests, fault, wait_until

from elaswave.faults.orders import release
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind, Phase, StepPart
from elaswave.run.monitor.history import History

STAGES = [str(stage) for stage in StepPart]
PHASES = [str(phase) for phase in Phase]
GRIDS = [(2, 3, "1f1b-split"), (3, 6, "1f1b")]
"""Stages, workers and schedule; other tests have other grids."""


def run(
    starter: Starter,
    folder: Path,
    *,
    stages: int,
    workers: int,
    faults: str = "",
    overrides: tuple[str, ...] = (),
    **rest: object,
) -> History:
    words = ["--parallelism.stages", str(stages), *overrides]
    with MiniJob(starter, folder, workers=workers, faults=faults, overrides=words, **rest) as job:  # type: ignore[arg-type]
        return job.wait()


@pytest.mark.parametrize(("stages", "workers", "schedule"), GRIDS)
def test_healthy(
    starter: Starter, folder: Path, reference: dict[int, str], stages: int, workers: int, schedule: str
) -> None:
    history = run(starter, folder, stages=stages, workers=workers, overrides=("--parallelism.schedule", schedule))
    assert digests(history) == reference


def test_virtual_stages(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    history = run(starter, folder, stages=2, workers=4, overrides=("--parallelism.virtual_stages", "2"))
    assert digests(history) == reference


def test_layers_that_two_stages_hold(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    history = run(starter, folder, stages=2, workers=3, overrides=("--parallelism.fluid", "true"))
    assert digests(history) == reference


@pytest.mark.parametrize(("stage", "lost"), every_second(["forward", "reduce", "commit"], [[4], [0, 4]]))
def test_replicas_that_work_apart(
    starter: Starter, folder: Path, reference: dict[int, str], stage: str, lost: list[int]
) -> None:
    overrides = ("--parallelism.fluid", "true", "--parallelism.schedule", "1f1b-split")
    faults = fault(lost, stage)
    history = run(starter, folder, stages=3, workers=6, faults=faults, overrides=overrides, replace=False)
    assert digests(history) == reference


@pytest.mark.parametrize("ranks", [(3, 0), pytest.param((0, 3), marks=pytest.mark.slow)])
@pytest.mark.parametrize("parts", every_second(zip(STAGES[::2], STAGES[1::2], strict=True)), ids="-".join)
def test_one_worker_and_later_another_in_every_part_of_a_step(
    starter: Starter, folder: Path, reference: dict[int, str], parts: tuple[str, str], ranks: tuple[int, int]
) -> None:
    faults = fault([ranks[0]], parts[0], 2) + fault([ranks[1]], parts[1], 4)
    history = run(starter, folder, stages=2, workers=4, faults=faults)
    assert digests(history) == reference
    assert len(history.faults) == 2


@pytest.mark.parametrize("stage", every_second(STAGES))
def test_a_whole_stage_at_once(starter: Starter, folder: Path, reference: dict[int, str], stage: str) -> None:
    history = run(starter, folder, stages=2, workers=4, faults=fault([1, 3], stage), replace=False)
    assert digests(history) == reference


@pytest.mark.parametrize("phase", every_second(PHASES))
@pytest.mark.parametrize("second", every_second([3, 0]))
def test_another_one_in_every_phase_of_the_recovery(
    starter: Starter, folder: Path, reference: dict[int, str], phase: str, second: int
) -> None:
    history = run(starter, folder, stages=2, workers=4, faults=fault([1], "backward") + fault([second], phase))
    assert digests(history) == reference


@pytest.mark.parametrize(
    ("part", "rank"),
    [
        ("step", 0),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in [("forward", 2), ("vote", 1), ("commit", 2)]),
    ],
)
def test_a_failure_in_the_first_step_of_a_join_which_has_freed_older_state(
    starter: Starter, folder: Path, reference: dict[int, str], part: str, rank: int
) -> None:
    faults = fault([0], "forward", 3, what="hold", for_s=HELD_S) + fault([rank], part, 4)
    overrides = ["--parallelism.stages=2", "--snapshot.copies=1", f"--elasticity.hang_s={HELD_S}"]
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
    assert digests(run(starter, folder, stages=2, workers=4, faults=faults)) == reference
