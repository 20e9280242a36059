"""What a node does about its workers: whom it kills and whom it lets go, who takes whose place, what it reports."""

from dataclasses import dataclass, field

import pytest

from elaswave.base.topology import Member, View
from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.workers import FENCE_GRACE_S, Kill, NodeWorkers, ToPrimary, ToWorker
from elaswave.control.primary.membership import Record
from elaswave.control.protocol.messages import (
    RESTS,
    Activate,
    Bye,
    Depart,
    Failed,
    Fate,
    Join,
    LeaveSoon,
    Pulse,
    Spares,
    Standby,
    Turned,
    WorkerHello,
)
from elaswave.run.event_fields import Death

TIMEOUTS = Timeouts(heartbeat_s=0.2, suspicion_s=2.0)


@dataclass
class Node:
    """A node's workers, named by single letters, and what was done about them."""

    stopped: set[int] = field(default_factory=set)
    now: float = 100.0
    epoch: int = 0

    def __post_init__(self) -> None:
        self.workers = NodeWorkers(expected_workers=2, timeouts=TIMEOUTS, is_stopped=lambda pid: pid in self.stopped)

    def join(self, worker_id: str, *, spare: bool = False, place: int | None = None) -> None:
        hello = WorkerHello(version=1, worker_id=worker_id, local_rank=place, spare=spare)
        assert self.workers.connected(self.now, hello, ord(worker_id)) is None
        self.workers.on_message(self.now, worker_id, Join(address={}, config_digest="c", versions={}))

    def view(self, *workers: str, finished: bool = False) -> None:
        """A view with these workers arrives."""
        self.epoch += 1
        members = tuple(
            Member(rank=rank, worker_id=worker_id, node_id="n", host_id="h", pid=ord(worker_id))
            for rank, worker_id in enumerate(workers)
        )
        self.workers.view_arrived(self.now, View(epoch=self.epoch, members=members, reason="", finished=finished), None)

    def done(self, kind: type) -> list[str]:
        """Names of the workers that this was done to since the last time; a message counts as done to its receiver."""
        actions, self.workers.actions = self.workers.actions, []
        events = [action for action in actions if isinstance(action, Record)]
        found = [event.fields["worker_id"] for event in events if event.kind is kind]
        found += [chr(action.pid) for action in actions if isinstance(action, Kill) and kind is Kill]
        told = [action for action in actions if isinstance(action, ToWorker)]
        return found + [action.worker_id for action in told if isinstance(action.message, kind)]


@pytest.fixture
def node() -> Node:
    """Two members."""
    node = Node()
    for worker_id in "ab":
        node.join(worker_id)
    node.view("a", "b")
    node.done(Kill)
    return node


def test_places_are_filled_from_the_lowest(node: Node) -> None:
    assert [worker.local_rank for worker in node.workers.report().workers] == [0, 1]
    node.workers.death_sign(node.now, "a", Evidence.EXIT)
    node.join("c")
    assert {worker.worker_id: worker.local_rank for worker in node.workers.report().workers} == {"b": 1, "c": 0}


def test_who_says_goodbye_is_not_killed(node: Node) -> None:
    node.workers.on_message(node.now, "a", Bye())
    assert node.done(Kill) == []
    node.workers.death_sign(node.now, "b", Evidence.MUTEX)
    assert node.done(Kill) == ["b"]


def test_a_death_is_reported_until_a_view_knows_of_it(node: Node) -> None:
    node.workers.death_sign(node.now, "a", Evidence.EXIT)
    assert node.done(Death) == ["a"]
    report = node.workers.report()
    assert (report.fates, report.evidence) == ({"a": Fate.LOST}, {"a": str(Evidence.EXIT)})
    assert not node.workers.has_left
    node.view("b")
    assert node.workers.report().fates == node.workers.report().evidence == {}


def test_the_death_of_a_spare_is_no_loss(node: Node) -> None:
    node.join("s", spare=True)
    node.workers.death_sign(node.now, "s", Evidence.EXIT)
    assert node.workers.report().fates == {}
    assert node.done(Death) == []


def test_a_process_that_ended_before_its_first_word_is_not_killed_later(node: Node) -> None:
    """Its number may be somebody else's by then."""
    node.workers.expect(node.now, "c", 7)
    node.workers.death_sign(node.now, "c", Evidence.LAUNCHER)
    node.now += TIMEOUTS.start_timeout_s
    for worker_id in "ab":
        node.workers.on_message(node.now, worker_id, Pulse())
    node.workers.tick(node.now)
    assert node.done(Kill) == []


def test_who_hangs_goes_when_others_wait_for_it_and_its_time_is_up(node: Node) -> None:
    for worker_id in "ab":
        node.workers.on_message(node.now, worker_id, Pulse(points=1, patience_s=4.0))
    for delay_s, killed in ((3.5, []), (0.5, ["a"])):
        node.now += delay_s
        node.workers.on_message(node.now, "a", Pulse(points=1, patience_s=4.0))
        node.workers.on_message(node.now, "b", Pulse(points=1, patience_s=4.0, waiting=True))
        node.workers.awaited(node.now, "a")
        node.workers.tick(node.now)
        assert node.done(Kill) == killed


def test_a_member_that_the_primary_takes_out_is_lost_at_once(node: Node) -> None:
    node.workers.evict(node.now, "x", "it was never here")
    node.workers.evict(node.now, "a", "deadlock")
    assert node.workers.report().evidence == {"a": "deadlock"}
    node.workers.on_message(node.now, "b", Depart(fate=Fate.FINISHED))
    node.workers.evict(node.now, "b", "too late")
    assert node.done(Kill) == ["a"]


def test_who_comes_to_a_free_place_says_whom_it_replaces(node: Node) -> None:
    node.workers.death_sign(node.now, "b", Evidence.EXIT)
    node.join("c", place=1)
    assert {worker.worker_id: worker.replaces for worker in node.workers.report().workers} == {"a": "", "c": "b"}


def test_who_is_fenced_and_does_not_stop_is_killed_once(node: Node) -> None:
    node.view("b")
    assert node.done(Turned) == ["a"]
    for delay_s, killed in ((0.9, []), (0.1, ["a"]), (1.0, [])):
        node.now += delay_s * FENCE_GRACE_S
        node.workers.on_message(node.now, "b", Pulse())
        node.workers.tick(node.now)
        assert node.done(Kill) == killed


def test_a_complaint_counts_until_the_worker_speaks(node: Node) -> None:
    """A process that is stopped gets less time when others miss it."""
    node.stopped.add(ord("a"))
    node.workers.suspected("a")
    node.workers.on_message(node.now, "a", Pulse())
    node.now += 3 * TIMEOUTS.heartbeat_s
    node.workers.tick(node.now)
    assert node.done(Kill) == []
    node.workers.suspected("a")
    node.workers.tick(node.now)
    assert node.done(Kill) == ["a"]


def test_a_leaving_node_lets_members_finish_their_step_and_needs_nobody_new(node: Node) -> None:
    node.join("s", spare=True)
    node.done(Kill)
    node.workers.leave(node.now)
    asked = node.workers.actions[:]
    assert node.done(LeaveSoon) == ["a", "b"]
    assert [action.worker_id for action in asked if isinstance(action.message, Turned)] == ["s"]
    assert node.workers.report().expected_workers == 0
    node.join("c")
    assert node.done(Turned) == ["c"]
    node.workers.on_message(node.now, "a", Depart())
    node.workers.kill_rest()
    assert node.done(Kill) == ["b"], "who has left, or was sent away, ends by itself"


def test_a_leaving_node_does_not_wait_for_scripts_behind_their_training(node: Node) -> None:
    assert not node.workers.at_rest
    node.workers.on_message(node.now, "a", Pulse(step=9, stage=RESTS))
    assert node.workers.at_rest
    node.workers.leave(node.now)
    assert node.done(LeaveSoon) == ["b"]
    assert node.workers.report().fates == {"a": Fate.DEPARTED}
    assert not node.workers.has_finished("a")
    node.workers.on_message(node.now, "b", Depart(fate=Fate.FINISHED))
    assert node.workers.has_finished("b")


def test_a_spare_that_must_know_its_place_first_joins_after_it_was_given_one(node: Node) -> None:
    hello = WorkerHello(version=1, worker_id="s", local_rank=None, spare=True)
    assert node.workers.connected(node.now, hello, ord("s")) is None
    node.workers.on_message(node.now, "s", Standby())
    node.now += 10 * TIMEOUTS.start_timeout_s
    for worker_id in "abs":
        node.workers.on_message(node.now, worker_id, Pulse())
    node.workers.tick(node.now)
    assert node.done(Kill) == []
    node.workers.death_sign(node.now, "b", Evidence.EXIT)
    assert node.done(Activate) == ["s"]
    assert "s" not in [record.worker_id for record in node.workers.report().workers]
    node.workers.on_message(node.now, "s", Join(address={}, config_digest="c", versions={}))
    assert "s" in [record.worker_id for record in node.workers.report().workers]


def test_a_spare_takes_the_place_of_the_dead_and_the_launcher_learns_of_it_once(node: Node) -> None:
    node.join("s", spare=True)
    assert node.done(Spares) == ["a", "b"]
    node.workers.death_sign(node.now, "b", Evidence.MUTEX)
    assert node.done(Activate) == ["s"]
    record = node.workers.report().workers[-1]
    assert (record.worker_id, record.local_rank, record.replaces) == ("s", 1, "b")
    assert node.workers.spare_for(node.now, 1) == (ord("s"), "s")
    assert node.workers.spare_for(node.now, 0) is None, "whoever held the place is dead, as the launcher saw"
    assert node.done(Death) == ["a"]


def test_after_the_last_step_nobody_is_needed(node: Node) -> None:
    node.join("s", spare=True)
    for worker_id in "ab":
        node.workers.on_message(node.now, worker_id, Depart(fate=Fate.FINISHED))
    node.done(Kill)
    node.view(finished=True)
    assert node.done(Turned) == ["s"]
    assert node.workers.has_left


def test_the_others_are_told_with_which_error_a_worker_ends(node: Node):
    node.workers.on_message(node.now, "a", Pulse(step=7))
    node.workers.on_message(node.now, "a", Failed(worker_id="", error="OSError: no such file"))
    node.workers.on_message(node.now, "a", Bye())
    assert node.workers.report().evidence == {"a": "OSError: no such file"}
    assert ToPrimary(Failed(worker_id="a", error="OSError: no such file")) in node.workers.actions
    node.workers.actions.clear()
    node.workers.failed(Failed(worker_id="a", error="OSError: no such file"))
    assert node.workers.actions == [ToPrimary(Failed(worker_id="a", error="OSError: no such file", step=7, epoch=1))]


def test_an_error_of_the_whole_job_is_told_before_the_worker_is_gone(node: Node):
    node.workers.on_message(node.now, "a", Failed(worker_id="", error="the state is gone", lasting=True))
    assert node.workers.actions[-1] == ToPrimary(Failed(worker_id="a", error="the state is gone", lasting=True))
    assert "a" not in node.workers.report().fates


def test_only_silent_workers_are_looked_at(node: Node):
    """That takes system calls for each worker in every tick."""
    looked = []
    node.workers.is_stopped = lambda pid: bool(looked.append(chr(pid)))
    node.now += 2 * TIMEOUTS.heartbeat_s
    node.workers.on_message(node.now, "a", Pulse())
    node.workers.tick(node.now)
    assert looked == ["b"]
