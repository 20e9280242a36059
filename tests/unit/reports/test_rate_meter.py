"""The rates of a run, through any changes of members."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.reports.rate_meter import RateMeter, StepRecord

TOKENS = 128
VIEWS = st.lists(st.tuples(st.integers(1, 12), st.sampled_from([0.01, 0.5, 3.0])), min_size=1, max_size=6)
"""For each view, the number of its steps and the seconds that one takes."""


@given(VIEWS, st.sampled_from([0.0, 40.0]))
def test_the_rates_are_those_of_the_newest_view_with_two_steps(views, recovery_s):
    rate_meter = RateMeter()
    t, step, known_step_s = 0.0, 0, None
    for epoch, (num_steps, step_s) in enumerate(views):
        t += recovery_s
        for index in range(num_steps):
            t += step_s
            step += 1
            rate_meter.note_step(StepRecord(t, step, epoch, TOKENS))
            known_step_s = step_s if index else known_step_s
            expected = (None, None) if known_step_s is None else (1 / known_step_s, TOKENS / known_step_s)
            assert (rate_meter.steps_per_s, rate_meter.tokens_per_s) == pytest.approx(expected)
            assert rate_meter.unit == "tokens"
