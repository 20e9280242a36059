"""Laps of several workers become one value per block."""

import pytest

from elaswave.lab.bench.harness.result import complete_repetitions
from elaswave.lab.bench.harness.round_robin import _partial_result, merge_timings


def test_the_slowest_worker_counts_and_other_figures_are_means():
    laps = {"step_ms": 10.0, "cpu": 4.0, "loss": None}, {"step_ms": 20.0, "cpu": 6.0, "loss": 5.0}
    assert merge_timings(laps) == {"step_ms": 20.0, "cpu": 5.0, "loss": 5.0}


def test_nothing_measured_is_an_error():
    with pytest.raises(ValueError, match="no repetition"):
        complete_repetitions({"first": {"step_ms": [1.0]}, "second": {}})


def test_a_stopped_bench_leaves_out_contenders_that_have_had_no_turn():
    assert _partial_result(dict, {"first": {"step_ms": [1.0]}, "second": {}}) == {"first": {"step_ms": [1.0]}}
    assert _partial_result(dict, {"first": {}}) == {}
