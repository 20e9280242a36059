"""The probe finds the collective that a step's result depends on, among any number of harmless ones."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.errors import ConfigError
from elaswave.script.loop.probe import Outcome, Probe

CALLS = st.lists(st.sampled_from([f"gather at train.py:{line}" for line in range(40)]), min_size=1, unique=True)


def passes_of(probes, calls_by_worker, number=2, used=()):
    """How often the workers compute a step whose loss adds what the calls in `used` return."""
    for probe in probes:
        probe.begin_step(number)
    for passes in range(1, 20):
        altered = [[*filter(probe.alters, calls)] for probe, calls in zip(probes, calls_by_worker, strict=True)]
        outcome = Outcome([float(len({*calls} & {*used})) for calls in altered], [math.nan])
        reports = [probe.report() for probe in probes]
        (is_needed,) = {probe.is_needed(reports) for probe in probes}
        if not is_needed:
            return passes
        for probe in probes:
            probe.review(reports, outcome, is_exact=True)
    raise AssertionError("the step never counts")


@given(CALLS, CALLS)
def test_harmless_calls_cost_two_passes_once_and_a_new_worker_learns_of_them(first, second):
    probes = [Probe(), Probe()]
    assert passes_of(probes, [first, second]) == 3
    assert passes_of([probes[0], Probe()], [second, first], number=3) == 1


@given(CALLS, CALLS, st.data())
def test_a_call_that_the_loss_uses_is_named(first, second, data):
    used = data.draw(st.sets(st.sampled_from(first + second), min_size=1))
    with pytest.raises(ConfigError) as raised:
        passes_of([Probe(), Probe()], [first, second], used=used)
    assert any(repr(call) in str(raised.value) for call in used)


def test_calls_are_probed_again_ever_more_rarely():
    probes = [Probe()]
    probed = [number for number in range(1, 300) if passes_of(probes, [["gather"]], number) > 1]
    assert probed == [1, 4, 16, 64, 256]
