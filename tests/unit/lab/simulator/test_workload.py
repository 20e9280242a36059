"""Step times in closed form: close to the steps that are run operation by operation."""

import math
from collections.abc import Iterable

import numpy as np
import pytest

from elaswave.config import Schedule
from elaswave.lab.simulator.pipeline import PAPER, Grid, compare
from elaswave.lab.simulator.workload import TIMES, SimulatedWork, StepTimes, busy

SPLIT = Schedule.SPLIT
TOLERANCES = {"elaswave": 0.03, "torchft": 0.01, "restart": 0.01, "recycle": 0.06, "oobleck": 0.15}
"""Oobleck's micro-batches are taken for shared out once all pipelines are full."""

CASES = [
    (PAPER, [10]),
    (Grid(replicas=4, stages=4, layers=24, micro_batches=64), [13]),
    (Grid(replicas=4, stages=4, layers=24, micro_batches=64), [10, 12]),
    (Grid(replicas=8, stages=12, layers=48, micro_batches=256), [25, 48, 59, 79]),
    (Grid(replicas=12, stages=8, layers=48, micro_batches=384), [25, 48, 59, 79]),
]
"""Grids, and who is lost there."""


def job(grid: Grid, lost: Iterable[int] = ()) -> tuple[SimulatedWork, np.ndarray]:
    alive = np.ones(grid.ranks, bool)
    alive[list(lost)] = False
    work = SimulatedWork(
        profile=grid.profile(), stages=grid.stages, micro_batches=grid.micro_batches, schedule=Schedule.SPLIT
    )
    return work, alive


@pytest.mark.parametrize(("grid", "lost"), CASES)
def test_close_to_steps_that_are_run(grid: Grid, lost: list[int]) -> None:
    work, alive = job(grid, lost)
    for name, outcome in compare(grid, lost, SPLIT).items():
        expected = grid.micro_batches / outcome.throughput
        assert TIMES[name](work, alive) == pytest.approx(expected, rel=TOLERANCES[name]), name


def test_nobody_is_faster_than_the_full_grid() -> None:
    for grid in (*(grid for grid, _ in CASES), Grid(replicas=640, stages=16, layers=80, micro_batches=5120)):
        work, alive = job(grid)
        times = {name: time(work, alive) for name, time in TIMES.items()}
        assert min(times.values()) == pytest.approx(times["elaswave"]), grid


def test_a_policy_that_cannot_go_on_has_an_infinite_step_time() -> None:
    work, alive = job(PAPER, (0, 6))
    assert math.isinf(TIMES["torchft"](work, alive))
    assert not math.isinf(TIMES["recycle"](work, np.roll(alive, 1)))
    assert all(math.isinf(time(work, np.zeros(12, bool))) for time in TIMES.values())


def test_times_are_known_by_all_that_they_depend_on() -> None:
    work, alive = job(PAPER, (1,))
    periods = StepTimes(work)
    for name, time in TIMES.items():
        for lost in ((), (1,), (2,), (1, 2), (1, 7), (7,)):
            _, alive = job(PAPER, lost)
            assert periods.of(name, alive) == time(work, alive), (name, lost)


def test_the_failure_of_an_idle_worker_costs_nothing() -> None:
    work, alive = job(PAPER, (1,))
    assert np.flatnonzero(busy("torchft", work, alive)).tolist() == [6, 7, 8, 9, 10, 11]
    assert np.flatnonzero(busy("restart", work, alive)).tolist() == [0, 2, 3, 4, 5, 6]
    assert (busy("recycle", work, alive) == alive).all()
