"""The shape of a bench's result: medians, paired ratios, targets, one line of JSON."""

import io
import json
import re
from dataclasses import replace

import pytest
from rich.console import Console

from elaswave.lab.bench.harness.metrics import HIGHER_IS_BETTER, LOWER_IS_BETTER, NEITHER_IS_BETTER, WORDS
from elaswave.lab.bench.harness.result import (
    Result,
    as_json,
    as_table,
    at_least,
    at_most,
    below,
    machine,
    paired_ratios,
    spread,
)

RESULT = Result(
    bench="example",
    config={"repetitions": 3},
    contenders={"ours": {"step_ms": spread([1.0, 3.0, 2.0])}, "theirs": {"step_ms": spread([10.0, 20.0, 40.0])}},
    ratios={"theirs / ours": spread(paired_ratios([10.0, 20.0, 40.0], [1.0, 3.0, 2.0]))},
    targets=(at_least("theirs / ours", 10.0, 5), below("ours", None, 1)),
    notes=("needs: pip install '.[bench]'",),
)


def test_spread_has_median_and_range() -> None:
    values = spread([3.0, 1.0, 2.0, 10.0])
    assert (values.median, values.min, values.max, values.n) == (2.5, 1.0, 10.0, 4)


def test_spread_of_nothing_is_an_error() -> None:
    with pytest.raises(ValueError, match="no repetition"):
        spread([])


def test_ratios_are_paired_and_skip_failed_repetitions() -> None:
    assert paired_ratios([2.0, None, 9.0, 4.0], [1.0, 5.0, 3.0, None]) == [2.0, 3.0]
    with pytest.raises(ValueError, match="zip"):
        paired_ratios([1.0], [1.0, 2.0])


@pytest.mark.parametrize(
    ("target", "met"),
    [
        (at_least("x", 5.0, 5.0), True),
        (at_least("x", 4.9, 5.0), False),
        (at_most("x", 1.02, 1.02), True),
        (at_most("x", spread([0.9, 1.0, 9.0]), 1.0), True),
        (below("x", 1.0, 1.0), False),
        (below("x", None, 1.0), False),
    ],
)
def test_targets(target: object, met: bool) -> None:
    assert target.met is met


def test_json_is_one_line_with_the_agreed_keys() -> None:
    line = as_json(RESULT, {"cores": 2})
    assert "\n" not in line
    values = json.loads(line)
    assert {"bench", "machine", "config", "contenders", "ratios", "targets"} <= set(values)
    assert values["contenders"]["ours"]["step_ms"] == {"median": 2.0, "min": 1.0, "max": 3.0, "n": 3}
    assert values["ratios"] == {"theirs / ours": 10.0}
    assert values["targets"][0] == {"name": "theirs / ours", "value": 10.0, "goal": ">= 5", "met": True}
    assert values["targets"][1] == {"name": "ours", "value": None, "goal": "< 1", "met": False}


def test_json_has_no_numbers_that_json_does_not_know() -> None:
    odd = Result(bench="odd", config={"x": float("inf")}, contenders={"a": {"m": spread([float("nan")])}})
    assert json.loads(as_json(odd, {}))["config"] == {"x": None}


def test_table_shows_everything_literally() -> None:
    out = io.StringIO()
    Console(file=out, width=120).print(as_table(RESULT))
    text = out.getvalue()
    for part in ("example: median [min .. max]", "2.00 [1.00 .. 3.00]", "10.0", ">= 5", "yes", "NO", ".[bench]"):
        assert part in text


def test_many_contenders_have_a_row_of_medians_each() -> None:
    metrics = {"accuracy": spread([0.1, 0.2, 0.9]), "state_multiple": spread([8])}
    out = io.StringIO()
    contenders = {"digits: SGD": metrics, "digits: EWC": metrics, "alone": {"error": spread([0.3])}}
    Console(file=out, width=120).print(as_table(Result(bench="b", config={}, contenders=contenders, compact=True)))
    lines = out.getvalue().splitlines()
    assert [line.strip() for line in lines if line.strip().endswith("medians")] == ["digits: medians", "b: medians"]
    assert any(line.replace("│", " ").split() == ["SGD", "0.200", "8.00"] for line in lines)


def rows_of(result: Result) -> list[list[str]]:
    out = io.StringIO()
    Console(file=out, width=250).print(as_table(result))
    return [[cell.strip() for cell in re.split("[│┃]", line)[1:-1]] for line in out.getvalue().splitlines()]


def test_rows_say_in_words_what_they_are_and_which_way_is_better() -> None:
    metrics = ("redo_s", "resume_s", "micro_batches_per_s", "recovered_ms, 4 ranks", "kills")
    result = Result(bench="b", config={}, contenders={"a": dict.fromkeys(metrics, spread(1))}, words={"a": "ours"})
    assert [(name, what, better) for name, what, _, better, _ in filter(None, rows_of(result))][1:] == [
        ("ours", "part of MTTR: rest of step (s)", "lower"),
        ("ours", "part of MTTR: resume (s)", "lower"),
        ("ours", "throughput (micro-batches a second)", "higher"),
        ("ours", "until the repaired groups work (ms), 4 ranks", "lower"),
        ("ours", "kills", "-"),
    ]
    header = next(filter(None, rows_of(replace(result, compact=True))))
    assert header[3] == "throughput (micro-batches a second); higher is better"


@pytest.mark.parametrize(
    ("name", "ratio_metric", "title", "better"),
    [
        ("a / b", "throughput", "a / b, throughput", "the first, if above 1"),
        ("a / b, stall_s", "", "a / b, MTTR less a usual step", "the first, if below 1"),
        ("simulated / published, throughput", "agreement", "simulated / published, throughput, 1 if they agree", "-"),
    ],
)
def test_a_ratio_says_which_side_is_better(name: str, ratio_metric: str, title: str, better: str) -> None:
    result = Result(bench="b", config={}, ratios={name: spread(2)}, ratio_metric=ratio_metric)
    assert [title, "2.00 [2.00 .. 2.00]", better] in rows_of(result)
    assert json.loads(as_json(result, {}))["ratios"] == {name: 2}


def test_no_metric_is_better_in_two_ways() -> None:
    assert len(WORDS) == len(LOWER_IS_BETTER) + len(HIGHER_IS_BETTER) + len(NEITHER_IS_BETTER)


def test_machine_tells_what_figures_depend_on() -> None:
    found = machine()
    assert found["cores"] >= 1
    assert len(found["load_average"]) == 3
    json.dumps(found)
