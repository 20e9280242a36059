"""Schedules of kills, hangs, leaves and joins, drawn from seeds: every run has the bits of one worker.

`elaswave bench consistency` does the same with many seeds, on all grids, models and settings.
"""

from pathlib import Path

import pytest
from support.training import Starter

from elaswave.lab.bench.fault_injection.campaign import GRIDS, case_of, differing_steps, reference_of, run_case
from elaswave.reports.history import Commit, History


def check(starter: Starter, folder: Path, seed: int, *, faults: int, steps: int) -> None:
    case = case_of(seed, faults=faults, steps=steps)
    reference = reference_of(starter, folder / "one", case)
    played = run_case(starter, folder / "faulty", case, reference, timeout_s=200)
    assert not played.failure, f"seed {seed}: {case}\n{played.failure}"
    assert played.mismatches == 0
    assert played.loss_deviation == 0.0
    assert played.counts["faults"]
    assert bool(played.counts["swaps"]) == bool(case.schedule.standbys)


def test_a_few_wounds(starter: Starter, folder: Path) -> None:
    check(starter, folder, 336, faults=3, steps=6)


@pytest.mark.slow
def test_two_workers_stop_in_the_step_in_which_a_third_has_failed(starter: Starter, folder: Path) -> None:
    check(starter, folder, 19, faults=12, steps=24)


@pytest.mark.slow
@pytest.mark.draw(2)
@pytest.mark.parametrize("seed", range(101, 121))
def test_many_wounds(starter: Starter, folder: Path, seed: int) -> None:
    check(starter, folder, seed, faults=12, steps=24)


def test_seeds_go_through_all_that_a_job_can_be() -> None:
    cases = [case_of(seed, faults=12) for seed in range(1, 29)]
    assert {case.grid for case in cases[:20] if case.schedule.standbys} == set(GRIDS)
    assert {case.grid for case in cases[:20] if not case.schedule.standbys} == set(GRIDS)
    for grid in (grid for grid in GRIDS if not grid.loop):
        mine = [case for case in cases if case.grid == grid]
        assert {case.model for case in mine} == {*grid.models}
        assert len({case.config.training.precision for case in mine}) == 2
    assert {(grid.degrees.tensor, grid.degrees.expert) for grid in GRIDS} == {(1, 1), (2, 1), (1, 2)}
    with_muon = {case.grid.degrees.group_size for case in cases[:20] if case.config.optimizer.name == "muon"}
    assert with_muon == {1, 2}
    parallel = [case.config.parallelism for case in cases]
    assert len({settings.schedule for settings in parallel}) == 3
    assert {settings.fluid for settings in parallel} == {True, False}
    assert {settings.virtual_stages for settings in parallel} == {1, 2}
    assert len({settings.zero_layout for settings in parallel}) == 2
    assert len({case.config.training.activation_checkpointing for case in cases}) == 2


def commit(step: int, digest: str, loss: float = 1.0, rank: int = 0) -> Commit:
    return Commit(
        t=0.0,
        rank=rank,
        worker_id="a",
        pid=1,
        step=step,
        epoch=1,
        voted=1,
        loss=loss,
        digest=digest,
        micro_batches=(),
        tokens=1,
        step_s=None,
        counted=None,
    )


def test_a_step_that_is_missing_or_told_differently_by_anyone_is_found() -> None:
    wanted = History(commits=tuple(commit(step, f"{step}") for step in range(1, 6)))
    told = [commit(1, "1"), commit(2, "2"), commit(2, "x", rank=1), commit(3, "3", loss=2.0), commit(5, "5")]
    assert differing_steps(History(commits=tuple(told)), wanted) == {2, 3, 4}
