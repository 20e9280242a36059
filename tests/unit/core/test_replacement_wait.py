"""Survivors agree on when a wait for replacements is over, and one of them tells the user."""

from types import SimpleNamespace

import pytest

from elaswave.base.log import worker_log
from elaswave.core import waiting
from elaswave.core.waiting import NOT_WAITING, ReplacementWait
from elaswave.run.events import Recorder


class Survivor:
    """One of two; `other` is what the other one reports."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, rank: int = 1) -> None:
        self.now_s = 100.0
        self.events = []
        self.lines = []
        self.other = {"epoch": 4, "is_coming": True, "waited_s": NOT_WAITING, "is_leaving": False}
        self.other |= {"node_id": "a", "is_signalled": False}
        clock = SimpleNamespace(monotonic=lambda: self.now_s, wall=lambda: self.now_s)
        self.client = SimpleNamespace(is_leaving=False, node_id="a", node_signal=0)
        member = SimpleNamespace(
            config=SimpleNamespace(elasticity=SimpleNamespace(wait_for_workers_s=4.0, start_timeout_s=6.0)),
            recorder=Recorder((SimpleNamespace(emit=self.events.append),), clock=clock),
            client=self.client,
            newest_epoch=lambda: 5,
            step=3,
        )
        self.group = SimpleNamespace(rank=rank)
        self.wait = ReplacementWait(member, lambda: self.group)
        monkeypatch.setattr(waiting, "gather_json", self._gather)
        monkeypatch.setattr(worker_log, "log", lambda _, line: self.lines.append(line))

    def _gather(self, group, own_row):
        rows = [[*self.other.values()]]
        rows.insert(group.rank, own_row)
        return rows


@pytest.mark.parametrize(("rank", "num_lines", "waits_s"), [(0, 2, [None, 2.0]), (1, 0, [2.0])])
def test_the_first_tells_of_a_wait_and_all_record_its_end(monkeypatch, rank, num_lines, waits_s):
    survivor = Survivor(monkeypatch, rank)
    assert survivor.wait.review("why") == (4, "", False, (), 0.0)
    survivor.now_s += 2
    survivor.other["waited_s"] = 2.0
    survivor.wait.review("why")
    survivor.wait.end()
    survivor.wait.end()
    assert len(survivor.lines) == num_lines
    assert [event["waited_s"] for event in survivor.events] == waits_s


def test_a_replacement_that_joins_a_wait_as_the_first_worker_does_not_begin_it_again(monkeypatch):
    newcomer = Survivor(monkeypatch, rank=0)
    newcomer.other["waited_s"] = 2.0
    newcomer.wait.review("why")
    assert newcomer.events == []
    assert newcomer.lines == []


def test_a_wait_is_in_vain_once_nobody_knows_of_a_replacement(monkeypatch):
    survivor = Survivor(monkeypatch)
    assert not survivor.wait.review("why", is_coming=False).why_over
    survivor.other["is_coming"] = False
    assert survivor.wait.review("why", is_coming=False).why_over == "no replacement is coming"


def test_a_stop_ends_a_wait_unless_the_step_boundary_handles_it(monkeypatch):
    survivor = Survivor(monkeypatch)
    survivor.client.is_leaving = True
    assert "told to stop" in survivor.wait.review("why").why_over
    assert not survivor.wait.review_between_steps("why").why_over
    survivor.now_s += 11
    assert not survivor.wait.review_between_steps("why").why_over
    survivor.other["waited_s"] = 11.0
    assert "no replacement has come within" in survivor.wait.review_between_steps("why").why_over


@pytest.mark.parametrize(("node_of_other", "is_stopped"), [("a", True), ("b", False)])
def test_a_signal_to_a_node_stops_also_its_workers_that_have_not_read_it(monkeypatch, node_of_other, is_stopped):
    survivor = Survivor(monkeypatch)
    survivor.client.is_leaving = True
    survivor.client.node_signal = 15
    survivor.other["node_id"] = node_of_other
    assert survivor.wait.review("why").is_stopped is is_stopped
