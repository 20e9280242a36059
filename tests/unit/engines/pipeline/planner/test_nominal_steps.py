"""A step that was measured at other clocks is converted to the nominal ones."""

import pytest

from elaswave.engines.pipeline.planner.dvfs import ClockProfile, Clocks, Device, Request, nominal_step_s


@pytest.mark.parametrize(
    ("member", "busy_s", "step_s", "expected_s"),
    [
        (0, 4.0, 10.0, 8.0),  # as planned: 8 s of passes become 6, and the other 2 stay
        (0, 2.0, 10.0, 9.0),  # twice as fast: 4 s become 3
        (0, 4.0, 2.0, 1.5),  # the passes took no longer than the step
        (1, 0.0, 10.0, 10.0),  # a member without work knows nothing of them
    ],
)
def test_only_the_passes_follow_the_clocks(member, busy_s, step_s, expected_s):
    request = Request(
        devices=(Device(load_s=2.0, count=1), Device(load_s=0.0, count=1)),
        range_mhz=(500, 1000),
        profile=ClockProfile(nominal_mhz=1000, compute_share=1.0),
        boost=1.0,
        tolerance=0.0,
    )
    clocks = Clocks(mhz=(500, 500), step_s=8.0, energy_j=700.0, before=(6.0, 900.0), reason="", request=request)
    assert nominal_step_s(clocks, member, busy_s, step_s) == expected_s
