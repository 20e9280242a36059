"""A message is called what it is, and is printed once: by its writer, or by the command that follows the run."""

import io
from types import SimpleNamespace

import pytest
from support.events import Memory

from elaswave.base.topology import View, ViewMember
from elaswave.config import Config
from elaswave.core import recovery
from elaswave.reports.console import PlainProgress
from elaswave.reports.history import build_history
from elaswave.reports.state import RunState
from elaswave.reports.status import RunStatus
from elaswave.run.event_fields import Waiting
from elaswave.run.events import Recorder, Severity
from elaswave.run.telling import FOLLOWED_VARIABLE, tell, tell_error, tell_warning

LINES = ["it waits", "warning: it is slow", "error: rank 0: it is lost"]


@pytest.mark.parametrize("is_followed", [False, True])
def test_writer_and_command_have_the_same_lines_and_one_of_them_prints(is_followed, monkeypatch, capsys):
    monkeypatch.setenv(FOLLOWED_VARIABLE, str(int(is_followed)))
    memory, progress = Memory(), io.StringIO()
    recorder = Recorder((memory, PlainProgress(3, progress)), {"rank": 0})
    tell(recorder, Waiting, step=1, message="it waits", severity=Severity.INFO)
    tell_warning(recorder, "it is slow")
    tell_error(recorder, "it is lost")
    assert capsys.readouterr().err.splitlines() == ([] if is_followed else [f"elaswave: {line}" for line in LINES])
    assert progress.getvalue() == ""
    assert [line.text for line in map(RunState().observe, memory.events)] == LINES
    assert [event.get("is_warning") for event in memory.events] == [None, True, None]


def test_events_of_earlier_releases_keep_their_severity():
    events = [
        {"t": 1.0, "rank": 0, "kind": "waiting", "step": 1, "message": "it waits"},
        {"t": 2.0, "rank": 0, "kind": "error", "message": "it is slow", "is_warning": True},
        {"t": 3.0, "rank": 0, "kind": "error", "message": "it is lost"},
    ]
    assert [line.text for line in map(RunState().observe, events)] == LINES
    assert [note.kind for note in build_history(events).notes] == ["wait", "warning", "error"]


def test_the_warning_of_a_node_is_not_why_its_job_has_ended():
    memory, run = Memory(), RunState()
    tell_warning(Recorder((memory,)), "no standby fits into memory")
    run.observe_all(memory.events)
    assert run.status(over=True) is RunStatus.LOST


def test_nodes_on_one_machine_get_a_warning(capsys):
    hosts = ("aaaaaa000000", "aaaaaa111111")
    members = [
        ViewMember(rank=rank, worker_id=host, node_id=host, host_id=host, pid=-1, address={"tcp": ["10.0.0.1", 1]})
        for rank, host in enumerate(hosts)
    ]
    member = SimpleNamespace(
        note_machines=lambda is_only_one: is_only_one,
        config=Config(),
        recorder=Recorder(),
        world=lambda: SimpleNamespace(rank=0),
    )
    recovery._warn_of_one_machine(member, View(epoch=1, members=tuple(members), reason=""))
    assert capsys.readouterr().err.startswith("elaswave: warning: all workers are on one machine")
