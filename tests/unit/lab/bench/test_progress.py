"""A bench says how far it is, not too often; when a signal stops it, it prints what it has measured."""

import io
import json
import signal
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace

import pytest
from support.signals import signal_this_process

from elaswave.lab.bench.harness.result import EVERY_S, LINES, PROGRESS, Progress, Result, complete_repetitions, spread
from elaswave.lab.bench.scaling import control_costs
from elaswave.lab.cli.bench import run


def test_lines_are_bounded():
    now, out = [0.0], io.StringIO()
    progress = Progress(SimpleNamespace(monotonic=lambda: now[0]))  # type: ignore[arg-type]
    progress.report("nobody listens")
    progress.begin(out)
    for number in range(1000):
        progress.report(f"block {number}")
        now[0] += EVERY_S / 100
    lines = out.getvalue().splitlines()
    assert lines[0] == "[     0 s] block 0"
    assert LINES + 9 <= len(lines) <= LINES + 10
    now[0] += LINES * EVERY_S
    progress.report("rare news")
    assert out.getvalue().endswith(" s] rare news\n")


def test_a_reminder_repeats_the_last_line_and_hides_no_hang():
    out = io.StringIO()
    progress = Progress(SimpleNamespace(monotonic=lambda: 0.0))  # type: ignore[arg-type]
    progress.begin(out)
    progress.report("a long part")
    progress.remind()
    assert out.getvalue().splitlines() == ["[     0 s] a long part", "[     0 s] still: a long part"]
    assert progress.num_reports == 1


def test_a_result_so_far_has_the_repetitions_that_all_have_done():
    assert complete_repetitions({"a": {"s": [1.0, 2.0]}, "b": {"s": [3.0]}}) == {"a": {"s": [1.0]}, "b": {"s": [3.0]}}
    with pytest.raises(ValueError, match="no repetition"):
        complete_repetitions({"a": {"s": [1.0]}, "b": {"s": []}})


def install(monkeypatch: pytest.MonkeyPatch, number: signal.Signals, so_far: Callable[[], Result] | None) -> None:
    """In place of a bench, one that is stopped by a signal while it measures."""

    def measure(_: object) -> Result:
        PROGRESS.partial_result = so_far
        PROGRESS.report("repetition 2 of 3")
        signal_this_process(number)
        raise AssertionError("went on")

    module = ModuleType("elaswave.lab.bench.planner")
    vars(module).update(add_arguments=lambda parser: None, duration_s=lambda options: 170, run=measure)
    monkeypatch.setitem(sys.modules, module.__name__, module)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_stopped_bench_prints_what_it_has(
    number: signal.Signals, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    made = Result(bench="planner", config={}, contenders={"a": {"s": spread([4.0])}}, notes=("x",))
    install(monkeypatch, number, lambda: made)
    before = signal.getsignal(number)
    assert run(["planner", "--json"]) == 128 + number
    assert signal.getsignal(number) is before
    captured = capsys.readouterr()
    told = json.loads(captured.out)
    assert told["contenders"]["a"]["s"]["median"] == 4
    assert told["notes"] == [f"stopped by {number.name}: figures and targets are of what was done by then", "x"]
    assert "this takes about 3 min" in captured.err.splitlines()[0]
    assert "repetition 2 of 3" in captured.err


def test_growth_prints_the_sizes_that_it_has_measured_in_its_first_repetition(monkeypatch, capsys):
    def measure(ranks):
        if ranks > 64:
            signal_this_process(signal.SIGTERM)
        figures = {"cpu_s": 0.5, "expelled": 0, "elected": 0}
        return {control_costs.contender_name(case, ranks): figures for case in control_costs.Case}

    monkeypatch.setattr(control_costs, "measure", measure)
    assert run(["growth", "--parts", "control", "--ranks", "64", "128", "--json"]) == 128 + signal.SIGTERM
    assert json.loads(capsys.readouterr().out)["contenders"].keys() == measure(64).keys()


def test_a_bench_that_is_stopped_at_once_says_so(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    install(monkeypatch, signal.SIGINT, None)
    assert run(["planner"]) == 130
    assert "stopped too early for any figures" in capsys.readouterr().err
