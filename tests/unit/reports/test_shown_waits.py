"""A wait for replacements shows in every display while it lasts, and once in the report."""

import io

import pytest
from rich.console import Console as Terminal

from elaswave.cli.report import facts
from elaswave.faults.run_record import validation_problem
from elaswave.reports.console import PlainProgress
from elaswave.reports.history import build_history
from elaswave.reports.live_page import live_part
from elaswave.reports.live_run import LiveRun
from elaswave.reports.live_server import status
from elaswave.reports.page import page
from elaswave.reports.prometheus import metrics_text
from elaswave.reports.summary import build_report
from elaswave.reports.top_screen import screen

VIEW = {"t": 1.0, "kind": "view", "epoch": 1, "members": [[0, "a", 1], [2, "c", 3]]}
STEP = {"t": 2.0, "kind": "step_committed", "step": 3, "epoch": 1, "rank": 0, "worker_id": "a"}
BEGIN = {"t": 3.0, "kind": "waiting", "step": 3, "rank": 0, "message": "the script needs rank 1", "waited_s": None}
END = {**BEGIN, "t": 5.0, "message": "the job has waited 2 s", "waited_s": 2.0}
OTHER_END = {**END, "t": 5.1, "rank": 2}


@pytest.mark.parametrize(
    ("events", "is_waiting"),
    [
        ([], False),
        ([BEGIN], True),
        ([BEGIN, {**VIEW, "t": 4.0, "epoch": 2}, {**STEP, "t": 4.0, "rank": 2}], True),
        ([{**BEGIN, "step": 2}], True),  # the step was taken back
        ([BEGIN, END], False),
        ([BEGIN, END, {**BEGIN, "t": 6.0}, OTHER_END], True),  # its file was read late
        ([BEGIN, {**STEP, "t": 9.0, "step": 4}], False),  # all that have waited were killed
        ([BEGIN, {"t": 9.0, "kind": "went_back", "to": 1, "epoch": 1, "message": "lost"}], False),
        ([{**BEGIN, "step": "three"}], False),
    ],
)
def test_all_displays_show_a_wait_while_it_lasts(events, is_waiting):
    run = LiveRun()
    run.observe_all([VIEW, STEP, *events])
    out = io.StringIO()
    Terminal(file=out, width=120).print(screen(run, "run", 9.0, 40))
    assert ("waiting for workers" in out.getvalue()) == is_waiting
    assert ("waiting for others" in out.getvalue()) == is_waiting
    assert ("waiting for workers" in live_part(run, 9.0, over=False).lower()) == is_waiting
    assert status(run, 9.0)["state"] == ("waiting for workers" if is_waiting else "running")
    assert f'elaswave_paused{{run="run"}} {float(is_waiting)}' in metrics_text(run, "run").decode()


def test_a_wait_has_two_lines_however_many_survivors_record_its_end():
    events = [VIEW, STEP, BEGIN, END, OTHER_END]
    report = build_report(build_history(events))
    messages = [BEGIN["message"], END["message"]]
    assert [line.text for line in report.history.run.lines][1:] == messages
    assert [text for name, text in facts(report) if name == "wait"] == [f"after step 3: {text}" for text in messages]
    assert page(report).count(END["message"]) == 1
    assert [validation_problem(event) for event in (BEGIN, END)] == [None, None]


def test_the_progress_of_a_worker_does_not_repeat_what_the_wait_prints():
    out = io.StringIO()
    progress = PlainProgress(out=out)
    progress.emit({**BEGIN, "severity": "info"})
    progress.emit({**END, "severity": "info"})
    assert out.getvalue() == ""
