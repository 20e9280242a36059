"""One node, input by input: what it sends to whom, which connections it closes, and when."""

from dataclasses import replace

import pytest
from support.messages import entry, view

from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.actions import Kill, MarkInterrupted, ToPrimary, ToWorker
from elaswave.control.node.core import CloseLink, ClosePeer, NodeCore, ToPeer, WatchNode
from elaswave.control.node.failover import Dial, Failover
from elaswave.control.node.workers import NodeWorkers
from elaswave.control.primary.actions import Published, RecordEvent
from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol import messages as msg
from elaswave.errors import AuthenticationError, LaunchError, ProtocolError, RefusedError

TIMEOUTS = Timeouts(
    decision_gap_s=0.0, heartbeat_s=0.25, suspicion_s=2.0, grace_s=1.0, wait_for_workers_s=8.0, join_coalesce_s=0.0
)
TICK_S = 0.125
WORKER_PID = 77


def address(name):
    return name, 7000


def hello(name, **fields):
    return msg.NodeHello(**{"version": msg.VERSION, "node": entry(name), **fields})


ROSTER = msg.Roster(lineage="job", primary="a", nodes=tuple(map(entry, "abc")))


class Node:
    """A node with one worker, and its clock. Every input returns the actions that it has led to."""

    def __init__(self, name, seeds="a", **options):
        self.now = 0.0
        self.is_worker_stopped = False
        self.worker_id = f"w{name}"
        self.pulse = msg.Pulse()
        failover = Failover(
            now=0.0,
            node_id=name,
            own_address=address(name),
            seeds=tuple(map(address, seeds)),
            seed_index=seeds.index(name) if name in seeds else None,
            timeouts=TIMEOUTS,
        )
        workers = NodeWorkers(expected_workers=1, timeouts=TIMEOUTS, is_stopped=lambda pid: self.is_worker_stopped)
        defaults = {"limits": JobLimits(), "lineage": "job", "witness": lambda name: None}
        self.core = NodeCore(
            now=0.0, entry=entry(name), timeouts=TIMEOUTS, workers=workers, failover=failover, **defaults | options
        )
        worker_hello = msg.WorkerHello(version=msg.VERSION, worker_id=self.worker_id, local_rank=0, spare=False)
        workers.connected(0.0, worker_hello, WORKER_PID)
        workers.on_message(0.0, self.worker_id, msg.Join())

    def gets(self, event, *arguments):
        event(self.core, self.now, *arguments)
        if (due := self.core.next_deadline()) is not None and due <= self.now:
            self.core.tick(self.now)
        actions = self.core.actions
        self.core.actions = []
        return actions

    def hears(self, message):
        return self.gets(NodeCore.on_primary_message, message)

    def hears_peer(self, peer, message):
        return self.gets(NodeCore.on_peer_message, peer, "10.0.0.1", message)

    def runs(self, duration_s):
        actions = []
        for _ in range(round(duration_s / TICK_S)):
            self.now += TICK_S
            if not self.is_worker_stopped:
                self.core.workers.on_message(self.now, self.worker_id, self.pulse)
            actions += self.gets(NodeCore.tick)
        return actions


def dialling(name="c", seeds="a"):
    node = Node(name, seeds)
    assert node.gets(NodeCore.tick) == [Dial(address(seeds[0]))]
    return node


def follower(name="c"):
    """A member of a job of three nodes, in view 5."""
    node = dialling(name)
    node.gets(NodeCore.dial_connected)
    for message in (msg.NodeWelcome(index=2, started="then"), ROSTER, msg.NewView(view=view(5))):
        node.hears(message)
    return node


def primary(*peers, **options):
    """The first seed, which has formed a job; the nodes `peers` are connected by the keys 1, 2 and so on."""
    node = Node("a", **options)
    node.runs(TIMEOUTS.grace_s)
    for peer, name in enumerate(peers, 1):
        node.hears_peer(peer, hello(name))
    return node


@pytest.fixture
def node():
    return follower()


def of_kind(actions, kind):
    return [action for action in actions if isinstance(getattr(action, "message", action), kind)]


# -- the link to the primary -----------------------------------------------------------------------------------


def test_the_hello_says_all_that_a_primary_needs_and_no_report_repeats_it(node):
    node.core.workers.death_sign(node.now, "wc", Evidence.EXIT)
    node.gets(NodeCore.link_closed)
    (sent,) = node.gets(NodeCore.dial_connected)
    full = hello("c", report=node.core.workers.report(), roster=ROSTER, view=view(5))
    assert sent == ToPrimary(full.brief())
    assert node.hears(msg.Resend()) == [ToPrimary(full)]
    assert node.hears(msg.NodeWelcome(index=2)) == []


def test_a_change_is_reported_once_and_only_to_a_primary():
    node = dialling()
    node.gets(NodeCore.dial_connected)
    node.core.workers.withdraw(msg.Fate.DEPARTED)
    assert node.gets(NodeCore.advance) == []
    assert node.hears(msg.NodeWelcome(index=1, started="then")) == [ToPrimary(node.core.workers.report())]
    assert node.gets(NodeCore.advance) == []
    assert node.core.index == 1
    assert node.core.started == "then"


def test_heartbeats_keep_their_interval_and_tell_the_newest_view():
    assert follower().runs(4 * TIMEOUTS.heartbeat_s) == [ToPrimary(msg.Pulse(epoch=5))] * 4
    node = dialling()
    node.hears(msg.NodeWelcome(index=1))
    assert node.runs(TIMEOUTS.heartbeat_s) == [ToPrimary(msg.Pulse())]
    assert of_kind(primary("b", "c").runs(1.0), msg.Pulse) == [ToPeer(1, msg.Pulse()), ToPeer(2, msg.Pulse())] * 4


def test_a_silent_primary_has_one_lease_from_its_last_message(node):
    node.runs(1.0)
    node.hears(msg.Pulse())
    assert not of_kind(node.runs(TIMEOUTS.suspicion_s), CloseLink)
    assert node.runs(TICK_S) == [CloseLink(), Dial(address("a"))]
    assert not of_kind(node.runs(2 * TIMEOUTS.suspicion_s), CloseLink), "a dial has a timeout of its own"


@pytest.mark.parametrize(("pause_s", "is_forgiven"), [(1.0, False), (1.0 + TICK_S, True)])
def test_a_pause_of_more_than_half_a_lease_is_not_the_primarys_silence(node, pause_s, is_forgiven):
    node.runs(1.5)
    node.now += pause_s
    assert (CloseLink() not in node.gets(NodeCore.tick)) is is_forgiven


def test_a_broken_link_is_dialled_again_and_a_dead_primary_is_not():
    assert follower().gets(NodeCore.link_closed) == [Dial(address("a"))]
    assert follower().gets(NodeCore.node_gone, "a") == [CloseLink(), Dial(address("b"))]
    assert follower().hears(msg.Bye()) == [CloseLink(), Dial(address("b"))]
    assert follower().gets(NodeCore.node_gone, "b") == []


def test_a_primary_has_no_link_to_lose():
    node = primary("b")
    coordinator = node.core.coordinator
    assert node.gets(NodeCore.link_closed) == []
    assert node.core.coordinator is coordinator


def test_a_redirect_ends_the_connection_and_its_hint_is_next():
    assert dialling().hears(msg.Redirect(hint=address("d"))) == [CloseLink(), Dial(address("d"))]


def test_a_peer_that_hangs_up_during_a_dial_is_named():
    node = dialling()
    node.gets(NodeCore.link_closed)
    assert "a:7000: the peer closed the connection" in node.core.waits_for


def test_a_welcome_that_comes_twice_changes_nothing(node):
    node.hears(msg.NodeWelcome(index=2))
    assert node.runs(TIMEOUTS.heartbeat_s) == [ToPrimary(msg.Pulse(epoch=5))]


def test_other_nodes_of_the_host_are_watched_once_their_process_is_known(node):
    neighbour = replace(entry("b"), host_id="c")
    unknown = replace(entry("d"), host_id="c", pid=0)
    roster = replace(ROSTER, nodes=(entry("a"), neighbour, entry("c"), unknown))
    assert node.hears(roster) == [WatchNode(neighbour)]
    assert node.hears(roster) == []


# -- what the primary says -------------------------------------------------------------------------------------


def test_a_difference_is_passed_on_if_it_fits_and_else_the_whole_view_is_asked_for(node):
    delta = msg.delta_between(view(5), view(6, "ac"))
    assert node.hears(delta) == [ToWorker("wc", delta), MarkInterrupted(range(5, 6))]
    assert node.core.view == view(6, "ac")
    assert node.hears(delta) == node.hears(msg.NewView(view=view(6, "ac"))) == [], "it has that one"
    assert node.hears(msg.delta_between(view(7), view(8))) == [ToPrimary(msg.Resend())]

    newcomer = dialling()
    newcomer.hears(msg.NodeWelcome(index=1))
    assert ToPrimary(msg.Resend()) in newcomer.hears(msg.delta_between(view(1), view(2)))


def test_a_stop_of_the_job_goes_to_the_primary_and_from_there_to_all(node):
    assert node.gets(NodeCore.stop_job) == [ToPrimary(msg.StopJob())]
    assert not node.core.is_told_to_stop
    node.hears(msg.StopJob())
    assert node.core.is_told_to_stop

    node = primary("b", "c")
    assert node.hears_peer(1, msg.StopJob()) == [ToPeer(1, msg.StopJob()), ToPeer(2, msg.StopJob())]
    assert node.core.is_told_to_stop


@pytest.mark.parametrize("is_reported", [False, True])
def test_what_others_report_of_a_worker_reaches_its_supervision(is_reported):
    stopped = follower()
    stopped.is_worker_stopped = True
    hanging = follower()
    hanging.pulse = msg.Pulse(patience_s=0.5)
    if is_reported:
        stopped.hears(msg.Suspect(worker_id="wc", why=""))
        hanging.hears(msg.Await(worker_id="wc", why="", waited_s=1.0))
    for node in (stopped, hanging):
        assert (Kill(WORKER_PID) in node.runs(0.5)) is is_reported


def test_a_fenced_member_is_killed_at_once_and_any_other_worker_is_asked_to_stop():
    fenced = msg.Turned(turn=msg.Turn.FENCED, reason="deadlock", worker_id="wc")
    assert Kill(WORKER_PID) in follower().hears(fenced)
    newcomer = dialling()
    newcomer.hears(msg.NewView(view=view(5, "ab")))
    assert newcomer.hears(fenced) == [ToWorker("wc", fenced)]


# -- ends ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("turn", msg.Turn)
def test_a_node_that_is_turned_away_tells_its_workers_and_the_user_why_and_does_nothing_more(node, turn):
    turned = msg.Turned(turn=turn, reason="because")
    to_worker, record = node.hears(turned)
    assert to_worker == ToWorker("wc", turned)
    assert record.fields == {"message": "because", "severity": "error", "ended": True}
    assert type(node.core.error) is msg.ERRORS[turn]
    assert node.hears(msg.Turned(turn=msg.Turn.ENDED, reason="again")) == []
    assert node.gets(NodeCore.link_closed) == []


@pytest.mark.parametrize(
    ("error", "kind", "turn"),
    [(RefusedError("no"), RefusedError, msg.Turn.REFUSED), (ProtocolError("HTTP"), LaunchError, msg.Turn.ENDED)],
)
def test_a_search_that_meets_a_foreign_listener_ends_the_node(error, kind, turn):
    node = dialling(seeds="ab")
    to_worker, _ = node.gets(NodeCore.dial_failed, error)
    assert isinstance(node.core.error, kind)
    assert to_worker.message.turn is turn
    assert not node.core.failover.searching


def test_a_search_that_finds_nobody_ends_the_node():
    node = dialling()
    node.runs(TIMEOUTS.wait_for_workers_s)
    node.gets(NodeCore.dial_failed, ConnectionRefusedError("refused"))
    assert "no coordinator answered at a:7000" in str(node.core.error)


def test_a_node_of_a_finished_job_looks_for_no_primary(node):
    node.hears(msg.NewView(view=replace(view(6, ""), finished=True)))
    assert not of_kind(node.gets(NodeCore.link_closed), Dial)


def test_a_node_that_stops_fences_its_workers_and_signs_off():
    fenced = msg.Turned(turn=msg.Turn.FENCED, reason="its node stops")
    assert follower().gets(NodeCore.sign_off) == [ToWorker("wc", fenced), ToPrimary(msg.Bye())]
    assert primary("b").gets(NodeCore.sign_off) == [ToWorker("wa", fenced), ToPeer(1, msg.Bye())]
    searching = dialling(seeds="ab")
    assert searching.gets(NodeCore.sign_off) == [ToWorker("wc", fenced)]
    assert searching.gets(NodeCore.link_closed) == []


# -- as the primary --------------------------------------------------------------------------------------------


def test_the_first_node_chooses_the_terms_of_the_job_and_a_new_primary_keeps_them():
    terms = msg.Terms(max_nodes=3, started="then", folder="runs/then")
    sent = primary(reserve_run=lambda: terms).hears_peer(1, hello("b"))
    assert of_kind(sent, msg.NodeWelcome) == [ToPeer(1, msg.NodeWelcome(index=1, started="then"))]
    assert {action.message.terms for action in of_kind(sent, msg.Roster)} == {terms}

    successor = follower("b")
    successor.core.reserve_run = pytest.fail
    successor.hears(msg.Bye())
    assert ToPeer(1, msg.NodeWelcome(index=2, started="then")) in successor.hears_peer(1, hello("c"))


def test_a_new_primary_continues_from_its_newest_view():
    node = follower("b")
    node.core.failover.gone.add("c")
    actions = node.hears(msg.Bye()) + node.runs(TICK_S)
    (published,) = of_kind(actions, Published)
    assert published.follows == 5
    assert published.view.worker_ids() == ("wb",)


def test_a_node_that_is_not_the_primary_names_it_once_per_connection():
    node = follower("b")
    assert node.hears_peer(1, hello("d")) == [ToPeer(1, msg.Redirect(hint=address("a")))]
    node.hears(msg.Bye())
    assert node.hears_peer(1, hello("d")) == [], "it is about to close that connection"
    node.gets(NodeCore.peer_closed, 1)
    assert of_kind(node.hears_peer(1, hello("d")), msg.NodeWelcome), "nothing is kept of a closed connection"


def test_a_node_of_another_version_is_told_so_and_disconnected():
    refusal, closing = primary().hears_peer(1, hello("b", version=msg.VERSION + 1))
    assert refusal.peer == 1
    assert refusal.message.turn == msg.Turn.REFUSED
    assert closing == ClosePeer(1)
    assert f"node b has version {msg.VERSION + 1}" in refusal.message.reason


def test_a_peer_must_introduce_itself_first():
    with pytest.raises(ProtocolError, match="sent a Pulse before its NodeHello"):
        primary().hears_peer(1, msg.Pulse())


def test_only_the_connection_of_the_node_that_is_meant_is_closed():
    node = primary("b", "c")
    assert of_kind(node.hears_peer(3, hello("b")), ClosePeer) == [ClosePeer(1)], "it has connected again"
    assert of_kind(node.hears_peer(4, hello("d", max_nodes=1)), ClosePeer) == [ClosePeer(4)], "there is no room"
    after_goodbye = node.hears_peer(3, msg.Bye())
    assert of_kind(after_goodbye, ClosePeer) == [ClosePeer(3)]
    assert after_goodbye[-1] == ToPeer(2, replace(ROSTER, nodes=(entry("a"), entry("c"))))


@pytest.mark.parametrize(
    ("event", "subject", "after_s"), [(NodeCore.node_gone, "b", 0.0), (NodeCore.peer_closed, 1, TIMEOUTS.reconnect_s)]
)
def test_the_primary_forgets_a_node_that_has_ended_at_once_and_one_that_has_hung_up_soon(event, subject, after_s):
    node = primary("b")
    node.gets(event, subject)
    node.runs(after_s)
    assert node.core.failover.roster.nodes == (entry("a"),)


def test_a_primary_claims_the_seeds_that_are_not_its_nodes():
    node = Node("a", seeds="abd", limits=JobLimits(min_nodes=2))
    assert node.core.seed_claims() == []
    node.runs(TIMEOUTS.grace_s)
    for _ in "bd":
        node.gets(NodeCore.dial_failed, ConnectionRefusedError())
    before_forming = msg.Claim(node_id="a", address=address("a"), lineage="", epoch=0)
    assert node.core.seed_claims() == [(address("b"), before_forming), (address("d"), before_forming)]
    worker = msg.WorkerRecord(worker_id="wb", pid=1, local_rank=0, join=msg.Join())
    node.hears_peer(1, hello("b", report=msg.Report(workers=(worker,), expected_workers=1)))
    assert node.core.seed_claims() == [(address("d"), replace(before_forming, lineage="job", epoch=1))]


@pytest.mark.parametrize(
    ("claim", "outcome"),
    [
        ({"node_id": "a"}, "stays"),  # its own, which has come back by another name of its host
        ({"node_id": "0"}, "stays"),
        ({"node_id": "b"}, "yields"),
        ({"node_id": "0", "epoch": 2}, "yields"),
        ({"node_id": "b", "epoch": 0, "lineage": ""}, "stays"),
        ({"node_id": "b", "lineage": "another job"}, "stays"),
        ({"node_id": "0", "lineage": "yet another job"}, "ends"),
    ],
)
def test_of_two_primaries_the_later_view_wins_and_then_the_larger_name(claim, outcome):
    node = primary("c")
    actions = node.hears_peer(9, msg.Claim(**{"address": address("d"), "lineage": "job", "epoch": 1} | claim))
    assert (node.core.coordinator is not None) is (outcome == "stays")
    assert bool(of_kind(actions, RecordEvent)) is (outcome == "ends")
    assert (actions == [ClosePeer(1), Dial(address("d"))]) is (outcome == "yields")


def test_a_claim_does_not_disturb_a_node_that_has_a_primary(node):
    node.hears_peer(9, msg.Claim(node_id="d", address=address("d"), lineage="job", epoch=9))
    assert node.gets(NodeCore.link_closed) == [Dial(address("a"))]


def test_a_listener_without_a_name_is_listed_at_the_address_that_its_node_came_from():
    sent = primary().hears_peer(1, hello("b", node=replace(entry("b"), address=("", 7001))))
    assert of_kind(sent, msg.Roster)[-1].message.nodes[1].address == ("10.0.0.1", 7001)


def test_a_node_that_has_connected_again_is_no_longer_taken_for_dead():
    node = primary("b")
    node.gets(NodeCore.node_gone, "b")
    node.hears_peer(2, hello("b"))
    assert not node.core.failover.gone


def test_an_error_of_any_other_kind_ends_the_workers_too():
    to_worker, _ = dialling().gets(NodeCore.dial_failed, AuthenticationError("another secret"))
    assert to_worker.message.turn is msg.Turn.ENDED


def test_of_nodes_that_know_a_newer_view_one_at_a_time_is_asked_for_it():
    node = primary()
    hellos = {peer: hello(name, view=view(9, "abcd"), roster=ROSTER) for peer, name in enumerate("bcd", 1)}
    actions = [action for peer, full in hellos.items() for action in node.hears_peer(peer, full.brief())]
    assert actions == [ToPeer(1, msg.Resend())]
    assert of_kind(node.runs(TIMEOUTS.heartbeat_s), msg.Resend) == [ToPeer(2, msg.Resend())], "the first is silent"
    assert {action.peer for action in of_kind(node.hears_peer(2, hellos[2]), msg.NodeWelcome)} == {1, 2, 3}
    assert node.core.view == view(9, "abcd")
    assert node.hears_peer(1, hellos[1]) == [], "its late answer closes nothing"
