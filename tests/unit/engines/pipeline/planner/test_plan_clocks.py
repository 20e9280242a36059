"""Clocks of a plan: from its own timetable, and from what all devices can be set to."""

from dataclasses import replace

import pytest
from support.planning import plan_of

from elaswave.config import Dvfs, Parallelism
from elaswave.engines.pipeline.planner.dvfs import AvailableClocks, clocks_of, common_clocks
from elaswave.engines.pipeline.planner.scheduler import step_time
from elaswave.engines.pipeline.planner.timetable import plan_timetable

RANGE = tuple(range(500, 1201, 10))
OFFER = AvailableClocks(nominal_mhz=1000, range_mhz=RANGE)


def test_the_stage_that_has_lost_a_worker_is_raised_and_the_other_lowered():
    parallel = Parallelism(stages=2)
    plan = plan_of([0, 1, 2], [1.0] * 2, micro_batches=8, stages=2)
    clocks = clocks_of(plan, [1.0] * 2, parallel, Dvfs(tolerance=0.02), OFFER)
    assert plan.stages == ((0, 2), (1,))
    assert clocks.mhz[1] == 1100
    assert max(clocks.mhz[0], clocks.mhz[2]) < 1000
    assert clocks.step_s < clocks.before[0]
    assert clocks.energy_j < clocks.before[1]


def test_a_timetable_that_is_known_changes_nothing():
    parallel, costs = Parallelism(stages=2), [1.0, 1.0, 2.0]
    plan = plan_of([0, 1, 2], costs, micro_batches=8, stages=2)
    table = plan_timetable(plan, plan.tasks, costs, parallel.schedule)
    assert clocks_of(plan, costs, parallel, Dvfs(), OFFER, table) == clocks_of(plan, costs, parallel, Dvfs(), OFFER)


@pytest.mark.parametrize(
    ("ranges", "expected"),
    [(((900, 1000, 1100), (800, 900, 1000)), (900, 1000)), (((900, 1000), (1500,)), (900, 1000, 1500))],
)
def test_what_all_devices_can_be_set_to(ranges: tuple[tuple[int, ...], ...], expected: tuple[int, ...]):
    found = common_clocks([AvailableClocks(nominal_mhz=row[-1], range_mhz=row) for row in ranges])
    assert found == AvailableClocks(nominal_mhz=max(map(max, ranges)), range_mhz=expected)


def test_a_slow_member_is_raised_and_its_peers_are_lowered():
    plan = plan_of([0, 1, 2, 3], [1.0] * 2, micro_batches=8, stages=1)
    settings = Dvfs(tolerance=0.02)
    alike = clocks_of(plan, [1.0] * 2, Parallelism(), settings, OFFER)
    clocks = clocks_of(plan, [1.0] * 2, Parallelism(), settings, OFFER, slowdowns=[1.0, 1.3, 1.0, 1.0])
    assert alike.mhz == (1000,) * 4
    assert clocks.mhz[1] > 1000 > max(clocks.mhz[0], clocks.mhz[2], clocks.mhz[3])
    assert clocks.step_s < clocks.before[0] == pytest.approx(1.3 * alike.step_s)


def test_clocks_are_chosen_for_the_step_as_it_runs():
    parallel, costs = Parallelism(stages=2, virtual_stages=2), [1.0] * 4
    plan = replace(plan_of(range(2), costs, 4, stages=2, virtual_stages=2), message=0.5)
    clocks = clocks_of(plan, costs, parallel, Dvfs(boost=1.0, tolerance=0.125), OFFER, slowdowns=[1.0, 2.0])
    assert clocks.before[0] == step_time(plan, parallel, costs, {"w1": 2.0})
    assert [device.load_s for device in clocks.request.devices] == [24.0, 48.0]
    assert clocks.request.tolerance == 0.125
    assert clocks_of(plan, costs, parallel, Dvfs(), OFFER).before[0] == step_time(plan, parallel, costs, {})


@pytest.mark.parametrize("slowdowns", [[1.0], [1.0] * 3])
def test_slowdowns_of_another_view_are_refused(slowdowns):
    with pytest.raises(ValueError, match="zip"):
        clocks_of(plan_of(range(2), [1.0]), [1.0], Parallelism(), Dvfs(), OFFER, slowdowns=slowdowns)
