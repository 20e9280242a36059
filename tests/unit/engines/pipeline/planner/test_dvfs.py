"""Clocks: never slower than without, never more energy at equal speed, within limits, and settled when refused."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support.planning import jobs, settle

from elaswave.config import Dvfs
from elaswave.engines.pipeline.planner.dvfs import (
    LOWERED,
    TRIALS_MAX,
    ClockProfile,
    Clocks,
    choose,
    choose_again,
    profile_of,
)
from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.engines.pipeline.planner.timetable import make_timetable, step_time_function

MANY = settings(max_examples=200, deadline=None)
RANGE = tuple(range(500, 1201, 10))
DEVICE = ClockProfile(nominal_mhz=1000)

loads = st.lists(st.floats(0, 10), min_size=1, max_size=12)
profiles = st.builds(
    ClockProfile,
    nominal_mhz=st.integers(400, 1300),
    compute_share=st.floats(0.05, 1),
    static_w=st.floats(0, 200),
    dynamic_w=st.floats(1, 400),
    knee=st.floats(0.1, 0.9),
    knee_voltage=st.floats(0.3, 1),
)
ranges = st.lists(st.integers(300, 1500), min_size=1, max_size=30)
boosts = st.floats(1, 1.5)


def times(clocks: Clocks) -> list[float]:
    return [
        device.load_s * clocks.request.profile.slowdown(mhz)
        for device, mhz in zip(clocks.request.devices, clocks.mhz, strict=True)
    ]


@pytest.mark.parametrize(
    ("x", "time", "power"), [(0.8, 1.225, 0.673), (0.9, 1.1, 0.821), (1.0, 1.0, 1.0), (1.1, 0.918, 1.212)]
)
def test_time_and_power_are_those_of_the_model(x, time, power):
    device = ClockProfile(nominal_mhz=1000, static_w=0.25, dynamic_w=0.75)
    assert device.slowdown(1000 * x) == pytest.approx(time, abs=5e-4)
    assert device.power_w(1000 * x) == pytest.approx(power, abs=5e-3)


def test_below_the_knee_the_voltage_stays():
    assert DEVICE.voltage(625) == pytest.approx(0.7)
    assert DEVICE.voltage(300) == 0.7
    assert DEVICE.energy_j(1000, 2.0, 5.0) == pytest.approx(2 * 400 + 3 * 100)


@MANY
@given(loads, ranges, profiles, boosts)
def test_never_slower_than_without_and_within_limits(loads_s, range_mhz, profile, boost):
    clocks = choose(loads_s, range_mhz, profile, boost=boost)
    assert clocks.step_s <= clocks.before[0] * (1 + 1e-8)
    assert clocks.step_s == max(times(clocks))
    allowed = [mhz for mhz in range_mhz if mhz <= profile.nominal_mhz * boost] or [min(range_mhz)]
    assert set(clocks.mhz) <= set(allowed)
    assert clocks == choose(loads_s, list(reversed(range_mhz)), profile, boost=boost)


@MANY
@given(loads, ranges, profiles)
def test_lowering_alone_keeps_the_speed_and_costs_no_energy(loads_s, range_mhz, profile):
    clocks = choose(loads_s, range_mhz, profile)
    assert clocks.step_s == pytest.approx(clocks.before[0], rel=1e-8)
    assert clocks.energy_j <= clocks.before[1] * (1 + 1e-8)


@MANY
@given(loads, ranges, profiles, boosts)
@example([2.5675, 4.4423, 3.8076], [601, 730, 739, 1226], ClockProfile(nominal_mhz=1115, compute_share=0.8242), 1.2806)
def test_nobody_could_be_lower(loads_s, range_mhz, profile, boost):
    clocks = choose(loads_s, range_mhz, profile, boost=boost)
    for load, mhz in zip(loads_s, clocks.mhz, strict=True):
        lower = [other for other in range_mhz if other < mhz]
        if lower and load > 1e-9:
            assert load * profile.slowdown(max(lower)) > clocks.step_s * (1 - 1e-8)


@MANY
@given(loads, ranges, profiles, boosts, st.data())
def test_a_clipped_request_settles_and_the_others_adapt(loads_s, range_mhz, profile, boost, data):
    own = data.draw(st.lists(st.sampled_from([None, 350, 900, 1450]), min_size=len(loads_s), max_size=len(loads_s)))

    def apply(asked):
        return [mhz if mine is None else mine for mhz, mine in zip(asked, own, strict=True)]

    clocks = settle(choose(loads_s, range_mhz, profile, boost=boost), apply)
    assert clocks.mhz == tuple(apply(clocks.mhz))
    assert clocks.step_s == max(times(clocks))


def test_the_bottleneck_is_raised_and_waiting_members_are_lowered():
    clocks = choose([1.0, 1.0, 1.25, 1.0], RANGE, DEVICE, boost=1.1)
    assert clocks.mhz == (860, 860, 1100, 860)
    assert clocks.step_s < clocks.before[0]
    assert clocks.reason == "1 raised to 1100 MHz, 3 lowered to 860 MHz; modelled: step time -8.2 %, energy -9.8 %"


def test_what_is_balanced_stays():
    clocks = choose([2.0] * 4, RANGE, DEVICE, boost=1.2)
    assert clocks.mhz == (1000,) * 4
    assert clocks.reason == "all stay at 1000 MHz"


def test_no_clock_is_raised_beyond_the_time_of_a_balanced_plan():
    clocks = choose([1.0, 1.05], RANGE, DEVICE, boost=1.2)
    assert clocks.step_s == pytest.approx(1.025, rel=0.01)
    assert clocks.mhz[1] < 1200


def test_a_refused_boost_lets_the_others_go_lower():
    asked = choose([1.0, 1.25, 1.0], RANGE, DEVICE, boost=1.1)
    given_back = choose_again(asked, [asked.mhz[0], 1000, asked.mhz[2]])
    assert given_back.mhz[1] == 1000
    assert given_back.mhz[0] < asked.mhz[0]
    assert given_back.step_s == pytest.approx(1.25)
    assert "1 at clocks of their own" in given_back.reason


def test_one_load_may_stand_for_many_members():
    few = choose([1.0, 1.2], RANGE, DEVICE, boost=1.1, counts=[3, 1])
    many = choose([1.0, 1.0, 1.0, 1.2], RANGE, DEVICE, boost=1.1)
    assert (few.mhz[0], few.mhz[1]) == (many.mhz[0], many.mhz[3])
    assert few.energy_j == pytest.approx(many.energy_j)
    assert few.reason == many.reason


@settings(max_examples=60, deadline=None)
@given(jobs(), boosts)
def test_the_fill_of_a_pipeline_is_not_slowed_either(job, boost):
    config, view, profile = job
    plan = make_plan(config, None, view, profile)
    parallel = config.parallelism
    table = make_timetable(
        plan.tasks, plan.stages, profile.costs, parallel.schedule, len(view.members), parallel.virtual_stages
    )
    ends = step_time_function(table, plan.tasks, profile.costs)
    nominal = [1.0] * len(view.members)
    assert ends(nominal) == pytest.approx(table.finish, rel=1e-5)
    assert ends([2.0] * len(view.members)) == pytest.approx(2 * table.finish, rel=1e-5)
    clocks = choose(table.busy, RANGE, DEVICE, boost=boost, step_s=ends)
    assert clocks.step_s <= ends(nominal) * (1 + 1e-8)
    lower = choose(table.busy, RANGE, DEVICE, boost=boost, tolerance=0.02, step_s=ends)
    assert lower.step_s <= clocks.step_s * (1.02 + 1e-8) or lower.step_s <= ends(nominal) * 1.02
    if boost == 1:
        assert clocks.energy_j <= clocks.before[1] * (1 + 1e-8)


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: choose([], RANGE, DEVICE),
        lambda: choose([1.0, -1.0], RANGE, DEVICE),
        lambda: choose([1.0], [], DEVICE),
        lambda: choose([1.0], RANGE, DEVICE, boost=0.9),
        lambda: choose([1.0], RANGE, DEVICE, tolerance=-0.1),
        lambda: choose_again(choose([1.0], RANGE, DEVICE), [0]),
        lambda: choose_again(choose([1.0], RANGE, DEVICE), [900, 900]),
    ],
)
def test_senseless_numbers_are_refused(wrong):
    with pytest.raises(ValueError, match="="):
        wrong()


def test_a_faster_clock_costs_the_square_of_its_voltage_and_a_late_device_draws_until_it_is_done():
    device = ClockProfile(nominal_mhz=1000, compute_share=1.0, knee=0.5, knee_voltage=0.75)
    assert device.voltage(2000) == 1.5
    assert device.power_w(2000) == 100 + 300 * 2 * 1.5**2
    assert device.energy_j(500, 1.0, 1.0) == 2 * device.power_w(500)


def test_the_profile_is_that_of_the_settings():
    assert profile_of(Dvfs(compute_share=0.5), 900) == ClockProfile(nominal_mhz=900, compute_share=0.5)
    assert profile_of(Dvfs(nominal_mhz=800), 900).nominal_mhz == 800


def test_the_least_numbers_that_make_sense_are_taken():
    assert choose([0.0, 0.5], [1], DEVICE, counts=[0, 1]).mhz == (1, 1)
    assert choose_again(choose([1.0], RANGE, DEVICE), [1]).mhz == (1,)
    assert choose([0.0], RANGE, DEVICE).reason == "1 lowered to 500 MHz; modelled: step time +0.0 %, energy +0.0 %"
    assert choose([1.0], [1100, 1200], DEVICE).mhz == (1100,)
    for counts in ([1], [1, -1]):
        with pytest.raises(ValueError, match=r"counts = \(1,"):
            choose([1.0, 1.0], RANGE, DEVICE, counts=counts)
    with pytest.raises(ValueError, match=r"range_mhz = \(0, 1\).*give positive clocks"):
        choose([1.0], [0, 1], DEVICE)


def test_without_a_boost_nobody_is_raised():
    assert choose([1.0, 2.0], RANGE, DEVICE).mhz == (500, 1000)


def test_the_even_share_counts_every_member_that_a_load_stands_for():
    clocks = choose([0.5, 0.55], RANGE, DEVICE, boost=1.2, counts=[3, 1])
    assert clocks.mhz == choose([0.5, 0.5, 0.5, 0.55], RANGE, DEVICE, boost=1.2).mhz[2:]
    assert clocks.step_s == pytest.approx(0.5125, rel=0.01)


def test_nobody_is_raised_if_the_step_gains_nothing():
    clocks = choose([1.0, 2.0], RANGE, DEVICE, boost=1.2, step_s=lambda slowdowns: max(3.0, *slowdowns))
    assert clocks.mhz == (500, 1000)


def test_a_member_keeps_a_clock_of_its_own_through_further_rounds():
    second = choose_again(choose([1.0, 1.0, 1.0], RANGE, DEVICE, boost=1.2), [800, 1000, 1000])
    third = choose_again(second, [800, 900, second.mhz[2]])
    assert second.mhz == (800, 800, 800)
    assert third.mhz == (800, 900, 800)
    assert third.before == second.before == (1.0, 1200.0)


def lowered(loads_s, delays, tolerance):
    """The clocks of a step that takes as long as its slowest member, and a part of each member's slowdown."""

    def step_s(slowdowns):
        rows = list(zip(loads_s, delays, slowdowns, strict=True))
        return max(load * slowdown for load, _, slowdown in rows) + sum(d * (slowdown - 1) for _, d, slowdown in rows)

    device = ClockProfile(nominal_mhz=1000, compute_share=1.0)
    return choose(loads_s, range(200, 1001, 100), device, tolerance=tolerance, step_s=step_s).mhz


@pytest.mark.parametrize(
    ("tolerance", "mhz"), [(0.0, 1000), (0.02, 1000), (0.025, 800), (0.07, 600), (0.15, 400), (0.39, 400), (0.4, 200)]
)
def test_a_member_that_delays_the_step_is_lowered_as_far_as_is_tolerated(tolerance, mhz):
    assert lowered([10.0, 2.0], [0.0, 1.0], tolerance) == (1000, mhz)


def test_the_tolerance_goes_to_those_that_save_most():
    assert lowered([10.0, 1.0, 2.0], [0.0, 1.0, 1.0], 0.4) == (1000, 1000, 200)
    assert lowered([10.0, 1.5, 1.5, 2.0], [0.0, 0.5, 0.5, 1.0], 0.4) == (1000, 200, 200, 1000)
    assert lowered([10.0, 5.0, 4.0], [0.0, 1.5, 1.0], 0.15) == (1000, 500, 1000)


def test_of_equal_members_those_are_lowered_that_delay_nothing():
    assert lowered([10.0, 2.0, 2.0], [0.0, 1.0, 0.0], 0.0) == (1000, 1000, 200)


@pytest.mark.parametrize(("members", "trials"), [(2, len(LOWERED)), (40, TRIALS_MAX)])
def test_each_way_down_is_tried_once_for_members_that_have_one_and_the_search_is_bounded(members, trials):
    simulated = []

    def step_s(slowdowns):
        simulated.append(slowdowns)
        return sum(slowdowns)

    choose([1.0 + member for member in range(members)], RANGE, DEVICE, step_s=step_s)
    assert len(simulated) == trials + 4, "the step as it was, twice; with all lowered; and the result"


def test_a_clock_of_its_own_is_not_raised_and_a_load_that_stands_for_one_member_is_the_mean():
    assert choose_again(choose([2.0, 1.0], RANGE, DEVICE, boost=1.2), [1300, 500]).mhz[1] == 500
    assert choose([1.0], RANGE, DEVICE, boost=1.2).mhz == (1000,)


def test_a_saving_is_the_load_times_the_way_down():
    assert lowered([10.0, 4.0, 1.0], [0.0, 2.0, 0.75], 0.3) == (1000, 400, 1000)
    assert lowered([10.0, 8.0, 3.0], [0.0, 7.0, 0.75], 0.175) == (1000, 1000, 300)
