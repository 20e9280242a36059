"""Whether a run goes on, is finished, was stopped, has failed or was lost: told by its events and its processes."""

import os
import subprocess
import sys
import time

import pytest
from support.events import CONFIG, MadeUpRun, write_run

from elaswave.base import processes
from elaswave.cli.main import main
from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.runs import is_over
from elaswave.reports.state import RunState
from elaswave.reports.status import RunStatus
from elaswave.reports.summary import build_report

MEMBERS = [[0, "a", 1]]


def standing(*events: dict) -> RunState:
    found = RunState()
    for t, event in enumerate(events, 1):
        found.observe({"t": float(t), **event})
    return found


NODE = {"kind": "node", "node_id": "n", "pid": 1, "started_ticks": 1, "address": ["127.0.0.1", 1]}
VIEW = {"kind": "view", "epoch": 1, "members": MEMBERS}
STEP = {"kind": "step_committed", "step": 3, "rank": 0, "worker_id": "a"}
ASKED = {"kind": "left", "reason": "asked to leave", "worker_id": "a"}
EMPTY = {"kind": "view", "epoch": 2, "members": [], "paused": True}


@pytest.mark.parametrize(
    ("events", "alive", "gone"),
    [
        ((NODE,), RunStatus.STARTING, RunStatus.LOST),
        ((NODE, VIEW, STEP), RunStatus.RUNNING, RunStatus.LOST),
        ((NODE, VIEW, STEP, {**EMPTY, "members": MEMBERS}), RunStatus.WAITING, RunStatus.LOST),
        ((NODE, VIEW, STEP, ASKED), RunStatus.RUNNING, RunStatus.LOST),  # others may go on
        ((NODE, VIEW, STEP, ASKED, EMPTY), RunStatus.STOPPED, RunStatus.STOPPED),
        ((NODE, VIEW, STEP, {**ASKED, "reason": "finished"}), RunStatus.FINISHED, RunStatus.FINISHED),
        ((NODE, VIEW, STEP, {**ASKED, "reason": "ended by the script"}), RunStatus.FINISHED, RunStatus.FINISHED),
        ((NODE, VIEW, {"kind": "error", "message": "no"}), RunStatus.RUNNING, RunStatus.FAILED),
        ((NODE, VIEW, {"kind": "error", "message": "no", "ended": True}), RunStatus.FAILED, RunStatus.FAILED),
        ((NODE, VIEW, {"kind": "error", "message": "no", "ended": True}, STEP), RunStatus.RUNNING, RunStatus.LOST),
        ((NODE, {"kind": "ended", "status": 130}), RunStatus.STOPPED, RunStatus.STOPPED),
        ((NODE, {"kind": "ended", "status": 1}), RunStatus.FAILED, RunStatus.FAILED),
        ((NODE, VIEW, STEP, {"kind": "ended", "status": 0}), RunStatus.FINISHED, RunStatus.FINISHED),
    ],
)
def test_states(events, alive, gone):
    found = standing(*events)
    assert (found.status(over=False), found.status(over=True)) == (alive, gone)


def test_nonsense_is_passed_over():
    found = standing({"kind": "view"}, {"kind": "node", "node_id": 3}, {"kind": "ended", "status": "x"}, {"t": "x"})
    assert found.status(over=False) is RunStatus.STARTING


def told_by(pid: int, ticks: int, **more: object) -> RunState:
    return standing({**NODE, "pid": pid, "started_ticks": ticks, **more})


def test_processes_are_looked_up_where_they_ran():
    own = os.getpid(), processes.started_ticks(os.getpid())
    assert not is_over(told_by(*own))
    assert is_over(told_by(own[0], own[1] + 1))
    assert not is_over(told_by(*own, host="a network of its own"))
    other = told_by(own[0], own[1] + 1, host="another machine")
    assert is_over(other)  # silent since 1970
    other.newest_event_t = time.time()
    assert not is_over(other)
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ticks = processes.started_ticks(ended.pid)
    os.waitid(os.P_PID, ended.pid, os.WEXITED | os.WNOWAIT)  # its parent has not looked yet
    assert is_over(told_by(ended.pid, ticks))
    ended.wait()


def a_run(folder, steps: int, *more: dict):
    """The first steps of a made-up run of 20, by an agent that is this process."""
    run = MadeUpRun()
    events = [event for event in run.events if event.get("step", 0) <= steps]
    ticks = processes.started_ticks(os.getpid())
    node = {**NODE, "t": run.events[0]["t"], "pid": os.getpid(), "started_ticks": ticks, "listeners": []}
    return write_run(folder, [node, *events, *({"t": run.now + 9, **event} for event in more)], CONFIG)


def test_commands_show_the_status_of_a_run(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    going_on = a_run(tmp_path / "going", 6)
    stopped = a_run(tmp_path / "stopped", 6, {"kind": "ended", "status": 130})
    failed = a_run(tmp_path / "failed", 6, {"kind": "error", "message": "no room"}, {"kind": "ended", "status": 1})
    for folder, status, told in (
        (going_on, 0, "state         running, step 6 of 20 is done"),
        (stopped, 0, "state         stopped as asked after step 6 of 20"),
        (failed, 1, "state         failed after step 6 of 20: no room"),
    ):
        assert main(["report", str(folder)]) == status
        shown = capsys.readouterr().out
        assert told in shown
        assert max(map(len, shown.replace(str(folder), "").splitlines())) <= 80
        assert main(["top", str(folder), "--once"]) == status
        shown = capsys.readouterr().out
        assert told.removeprefix("state").strip() in shown.replace("\n", " ")
        assert max(map(len, shown.splitlines())) <= 80
    assert main(["check", str(going_on)]) == 2
    assert "is still running" in capsys.readouterr().err


def test_the_page_shows_the_status():
    events = [event for event in MadeUpRun().events if event.get("step", 0) <= 6]
    assert "The run is in progress." in page(build_report(build_history(events, CONFIG), over=False))
    assert "The run was lost." in page(build_report(build_history(events, CONFIG)))
