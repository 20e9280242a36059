"""The next view as a pure function: ranks, reasons, quorum, pauses, and deltas that equal the whole."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.degrees import GROUP_SIZE
from elaswave.base.topology import LOOPBACK_ONLY, View, ViewMember
from elaswave.control.detector import NodeLiveness
from elaswave.control.primary.admission import Admission
from elaswave.control.primary.membership import (
    REASONS_SHOWN,
    Changes,
    MembershipState,
    NodeState,
    Status,
    assign_ranks,
    changes_in,
    lacks_processes,
    next_view,
)
from elaswave.control.primary.partitions import Quorum, decide_partition, electorate_after, is_seen_by_majority, quorum
from elaswave.control.protocol.messages import (
    Fate,
    Join,
    NewView,
    NodeEntry,
    Report,
    Vacancy,
    WorkerRecord,
    apply_delta,
    delta_between,
    view_update_for,
)
from elaswave.errors import ProtocolError


def record(worker_id, local_rank=0, *, replaces="", member=False):
    return WorkerRecord(
        worker_id=worker_id, pid=1, local_rank=local_rank, join=Join(), replaces=replaces, member=member
    )


def node(name, workers=(), *, index=0, liveness=NodeLiveness.LIVE, expected=None, fates=None, coming=0, host=""):
    workers = tuple(record(w, i, member=w.startswith("m")) if isinstance(w, str) else w for i, w in enumerate(workers))
    expected = len(workers) if expected is None else expected
    return NodeState(
        entry=NodeEntry(node_id=name, host_id=name, index=index, address=(host, 1)),
        liveness=liveness,
        report=Report(workers=workers, expected_workers=expected, fates=fates or {}, coming=coming),
    )


def member(rank, worker_id, node_id="a"):
    return ViewMember(rank=rank, worker_id=worker_id, node_id=node_id, host_id=node_id, pid=1)


def view(*members, **fields):
    return View(epoch=5, members=members, reason="", **fields)


def state(old, *nodes, **fields):
    return MembershipState(view=old, nodes={n.entry.node_id: n for n in nodes}, next_epoch=6, **fields)


def test_forming_orders_by_node_and_local_rank():
    new, reason = next_view(0, state(None, node("b", ["x", "y"], index=1), node("a", ["z"], index=0)))
    assert [m.worker_id for m in new.members] == ["z", "x", "y"]
    assert reason == "formed with 3 workers on 2 nodes"


@pytest.mark.parametrize(
    ("nodes", "min_nodes", "expected"),
    [
        ([node("a", ["x"])], 2, "1 of 2 nodes"),
        ([node("a", ["x"], expected=2)], 1, "node a: 1 of 2"),
        ([node("a", [], expected=0)], 1, "0 of 1 nodes"),
        ([node("a", ["x"]), node("b", [], index=1, expected=1)], 1, "node b: 0 of 1"),
    ],
)
def test_forming_says_what_is_missing(nodes, min_nodes, expected):
    new, reason = next_view(0, state(None, *nodes, min_nodes=min_nodes))
    assert new is None
    assert expected in reason


def test_losses_wait_for_each_other_and_joins_longer():
    old = view(member(0, "m0"), member(1, "m1"))
    lost = state(old, node("a", ["m0"]), loss_due=1.0, join_due=9.0)
    assert next_view(0.9, lost)[0] is None
    assert next_view(1.0, lost)[0].ranks() == (0,)
    joined = state(old, node("a", ["m0", "m1", "x"]), loss_due=1.0, join_due=9.0)
    assert next_view(8.9, joined)[0] is None
    assert next_view(9.0, joined)[0].ranks() == (0, 1, 2)


def test_a_worker_its_node_no_longer_lists_is_lost():
    old = view(member(0, "m0"), member(1, "m1"))
    found = changes_in(state(old, node("a", ["m1"])))
    assert found.statuses == {"m0": Status.LOST, "m1": Status.ALIVE}


@pytest.mark.parametrize(
    ("liveness", "expected"),
    [
        (NodeLiveness.GONE, Status.LOST),
        (NodeLiveness.UNKNOWN, Status.UNKNOWN),
        (NodeLiveness.PENDING, Status.ALIVE),
        (NodeLiveness.LIVE, Status.ALIVE),
    ],
)
def test_the_liveness_of_a_node_decides_the_status_of_its_workers(liveness, expected):
    found = changes_in(state(view(member(0, "m0")), node("a", ["m0"], liveness=liveness)))
    assert found.statuses == {"m0": expected}


@pytest.mark.parametrize("liveness", list(NodeLiveness))
def test_a_workers_end_that_its_node_has_reported_takes_precedence(liveness):
    found = changes_in(state(view(member(0, "m0")), node("a", [], liveness=liveness, fates={"m0": Fate.DEPARTED})))
    assert found.statuses == {"m0": Status.DEPARTED}


def test_members_that_were_dropped_do_not_come_back():
    old = view(member(0, "m0"))
    assert next_view(0, state(old, node("a", ["m0", "m1"])))[0] is None


def test_departed_and_finished_are_no_losses():
    old = view(member(0, "m0"), member(1, "m1"), member(2, "m2"))
    new, _ = next_view(
        0, state(old, node("a", ["m2"], fates={"m0": Fate.DEPARTED, "m1": Fate.FINISHED}), min_workers=3)
    )
    assert new.departed == {"m0", "m1"}
    assert new.finished
    assert not new.paused


def test_nobody_joins_a_finished_job():
    old = view(member(0, "m0"), finished=True)
    assert next_view(0, state(old, node("a", ["m0", "x"])))[0] is None


def ranks_of_joiners(joiners, vacancies, staying=()):
    old = view(*staying)
    nodes = {}
    for worker, owner in joiners:
        nodes.setdefault(owner, []).append(worker)
    for m in staying:
        nodes.setdefault(m.node_id, []).append(record(m.worker_id, member=True))
    found = [node(name, workers, index=i) for i, (name, workers) in enumerate(sorted(nodes.items()))]
    new, _ = next_view(0, state(old, *found, vacancies=vacancies))
    return {m.worker_id: m.rank for m in new.members if m.worker_id not in {s.worker_id for s in staying}}


def free(*ranks):
    return tuple(Vacancy(rank=rank, worker_id=worker, node_id=owner) for rank, worker, owner in ranks)


def test_a_successor_takes_its_predecessors_rank_first():
    vacancies = free((1, "d1", "a"), (2, "d2", "a"))
    joiners = [(record("x"), "a"), (record("y", 1, replaces="d1"), "a")]
    assert ranks_of_joiners(joiners, vacancies, [member(0, "m0")]) == {"y": 1, "x": 2}


def test_a_newcomer_prefers_ranks_of_its_own_node_then_the_lowest_then_a_new_one():
    vacancies = free((1, "d1", "b"), (2, "d2", "a"))
    joiners = [(record("x"), "a"), (record("y", 1), "a"), (record("z", 2), "a")]
    assert ranks_of_joiners(joiners, vacancies, [member(0, "m0"), member(3, "m3")]) == {"x": 2, "y": 1, "z": 4}


def found_with(alive, lost, unknown):
    statuses = [Status.ALIVE] * alive + [Status.LOST] * lost + [Status.UNKNOWN] * unknown
    return changes_in(state(view())).__class__(statuses={str(i): s for i, s in enumerate(statuses)}, joiners=())


@pytest.mark.parametrize(
    ("alive", "lost", "unknown", "expected"),
    [
        (3, 0, 0, Quorum.GO),
        (1, 5, 0, Quorum.GO),
        (0, 5, 0, Quorum.GO),
        (2, 0, 1, Quorum.GO),
        (2, 4, 2, Quorum.WITNESS),
        (1, 9, 2, Quorum.STOP),
        (0, 0, 1, Quorum.STOP),
    ],
)
def test_known_deaths_do_not_count(alive, lost, unknown, expected):
    assert quorum(found_with(alive, lost, unknown)) is expected


@pytest.mark.parametrize(
    ("alive", "unknown", "witness", "goes", "took"),
    [
        (2, 0, False, True, False),
        (3, 1, None, True, False),
        (3, 1, True, True, True),
        (3, 1, False, False, False),
        (2, 2, True, True, True),
        (2, 2, None, False, False),
        (2, 2, False, False, False),
        (1, 2, True, False, False),
    ],
)
def test_only_one_side_of_a_partition_continues(alive, unknown, witness, goes, took):
    refusal, took_witness = decide_partition(found_with(alive, 0, unknown), lambda: witness)
    assert (refusal == "") is goes
    assert took_witness is took


@pytest.mark.parametrize("witness", [True, False, None])
@pytest.mark.parametrize(
    ("alive", "unknown", "may_diverge"), [(1, 5, False), (2, 2, False), (5, 1, False), (3, 0, True)]
)
def test_where_the_witness_decides_nothing_else_does(alive, unknown, may_diverge, witness):
    changes = replace(found_with(alive, 0, unknown), witness_decides=True, may_diverge=may_diverge)
    refusal, took_witness = decide_partition(changes, lambda: witness)
    assert (refusal == "") is took_witness is (witness is True)


@pytest.mark.parametrize("counts", [(0, 2, 0, 0), (1, 2, 0, 2)])
def test_a_side_that_the_others_do_not_need_leaves_the_witness_alone(counts):
    refusal, _ = decide_partition(replace(voted(*counts), witness_decides=True), pytest.fail)
    assert "no quorum" in refusal


def voted(alive, unknown, electors_alive, electors_unknown):
    found = found_with(alive, 0, unknown)
    statuses = [Status.ALIVE] * electors_alive + [Status.UNKNOWN] * electors_unknown
    return Changes(statuses=found.statuses, joiners=(), electors={str(i): s for i, s in enumerate(statuses)})


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ((3, 1, 3, 1), Quorum.GO),
        ((3, 1, 2, 2), Quorum.WITNESS),
        ((3, 1, 1, 2), Quorum.STOP),
        ((2, 2, 3, 1), Quorum.WITNESS),
        ((1, 2, 3, 1), Quorum.STOP),
        ((2, 2, 1, 2), Quorum.STOP),
        ((3, 1, 0, 0), Quorum.GO),
    ],
)
def test_both_the_members_and_the_electorate_must_agree(counts, expected):
    assert quorum(voted(*counts)) is expected


@pytest.mark.parametrize(
    ("seen", "enough"), [("", False), ("ab", False), ("abc", True), ("abcd", True), ("abxyz", False)]
)
def test_more_than_half_of_the_electorate_has_seen_a_view(seen, enough):
    assert is_seen_by_majority(frozenset("abcd"), seen) is enough


@pytest.mark.parametrize(
    ("nodes", "words"),
    [
        ([node("a", ["x"], host="10.0.0.1")], "1 of 2 nodes and 1 of their 1 workers are here"),
        ([node("a", ["x"], host="localhost")], f"1 of 2 nodes and 1 of their 1 workers are here ({LOOPBACK_ONLY})"),
        ([], "0 of 2 nodes and 0 of their 0 workers are here"),
        (
            [node("a", ["x"], expected=2), node("b", ["y"], index=1, expected=3, coming=2)],
            "2 of 5 workers are here (node a: 1 of 2, node b: 1 of 3, 2 starting)",
        ),
        (
            [node("a", expected=1), node("b", index=1, expected=1)],
            "0 of 2 workers are here (node a: 0 of 1, node b: 0 of 1); a worker is here when its script has reached "
            "the training",
        ),
    ],
)
def test_the_user_hears_how_far_each_node_is(nodes, words):
    assert next_view(0, state(None, *nodes, min_nodes=2)) == (None, words)


@pytest.mark.parametrize(("coming", "min_nodes", "lacks"), [(0, 1, True), (1, 1, False), (1, 2, True)])
def test_a_start_lacks_processes_if_a_node_is_missing_or_starts_too_few(coming, min_nodes, lacks):
    assert lacks_processes(state(None, node("a", ["x"], expected=2, coming=coming), min_nodes=min_nodes)) is lacks


@pytest.mark.parametrize("old", [None, view(member(0, "x"))])
@pytest.mark.parametrize(("min_workers", "paused"), [(2, False), (3, True)])
def test_a_view_is_paused_below_the_least_number_of_workers_and_has_the_primarys_term(old, min_workers, paused):
    new, _ = next_view(0, state(old, node("a", ["x", "y"]), min_workers=min_workers, term=3))
    assert new.paused == paused
    assert new.term == 3
    assert new.epoch == 6


def test_a_view_names_each_change_with_its_cause_and_has_the_newest_addresses():
    old = view(*(member(rank, f"m{rank}", name) for rank, name in enumerate("aaaaabc")))
    moved = replace(record("m1", member=True), join=Join(address={"at": "there"}))
    newcomer = replace(record("x"), join=Join(address={"at": "here"}))
    nodes = (
        node("a", ["m0", moved, "m2", newcomer], fates={"m3": Fate.DEPARTED}),
        node("b", ["m5"], index=1, liveness=NodeLiveness.GONE),
        node("c", ["m6"], index=2, liveness=NodeLiveness.UNKNOWN),
    )
    new, reason = next_view(0, state(old, *nodes, unreachable=frozenset({"m0"}), evicted=frozenset({"m2"})))
    assert new.reason == reason
    assert reason.split("; ") == [
        "lost rank 2: others cannot reach it",
        "lost rank 4",
        "lost rank 5: node b has ended",
        "cut off rank 6: node c does not respond",
        "left rank 3",
        "joined rank 2",
        "connections to rank 0 broke",
        "news of rank 1",
    ]
    assert [member.address for member in new.members] == [{}, {"at": "there"}, {"at": "here"}]


def test_many_changes_are_counted():
    joiners = [f"x{number}" for number in range(REASONS_SHOWN + 3)]
    _, reason = next_view(0, state(view(), node("a", joiners)))
    assert reason.split("; ")[REASONS_SHOWN - 1 :] == [f"joined rank {REASONS_SHOWN - 1}", "and 3 more"]


def test_earlier_members_count_for_the_quorum_unless_they_have_ended_or_are_the_members():
    old = view(member(0, "m0"), member(1, "m1"))
    for workers, electorate in ((["m0"], set()), (["m0", "x"], {"m0"})):
        before = state(old, node("a", workers))
        assert electorate_after(before, next_view(0, before)[0]) == electorate
    finished = state(replace(old, finished=True), node("a", ["m0"]), electorate=frozenset({"m0", "m9"}))
    assert changes_in(finished).electors == {"m0": Status.ALIVE, "m9": Status.UNKNOWN}


def test_a_side_that_must_stop_is_told_which_rule_stops_it():
    assert "and continue without this side" in decide_partition(voted(3, 1, 1, 2), lambda: None)[0]
    assert "no quorum: too few members of the previous view" in decide_partition(voted(3, 1, 1, 2), lambda: None)[0]
    assert "it reaches 1 workers" in decide_partition(voted(1, 2, 3, 1), lambda: None)[0]
    assert "it reaches 2 workers, and 2 unreachable" in decide_partition(voted(2, 2, 1, 2), lambda: None)[0]
    assert "only half of the workers (2) are reachable" in decide_partition(voted(2, 2, 0, 0), lambda: None)[0]


# -- properties ------------------------------------------------------------------------------------------------

ids = st.sampled_from([f"{i:012x}" for i in range(12)])


@st.composite
def views(draw, epoch):
    workers = draw(st.lists(ids, unique=True, max_size=8))
    ranks = draw(st.lists(st.integers(0, 20), unique=True, min_size=len(workers), max_size=len(workers)))
    members = sorted(
        (member(rank, worker, draw(st.sampled_from(["a", "b"]))) for rank, worker in zip(ranks, workers, strict=True)),
        key=lambda m: m.rank,
    )
    return View(
        epoch=epoch,
        members=tuple(members),
        reason=draw(st.text(max_size=5)),
        departed=frozenset(draw(st.lists(ids, max_size=4))),
        paused=draw(st.booleans()),
        finished=draw(st.booleans()),
        term=draw(st.integers(0, 3)),
        coming=tuple(draw(st.lists(st.integers(0, 9), max_size=3))),
    )


@given(old=views(epoch=3), new=views(epoch=9))
def test_a_delta_applied_is_the_new_view(old, new):
    new = replace(new, departed=new.departed | old.departed)
    assert apply_delta(old, delta_between(old, new)) == new


@pytest.mark.parametrize(
    ("expected", "workers", "coming"),
    [
        (3, ["m0"], (1, 2)),
        (2, ["m0"], (1,)),
        (1, ["m0"], ()),
        (0, ["m0"], ()),
        (3, ["m0", record("new", 1, replaces="m1")], (2,)),
    ],
)
def test_a_view_tells_which_ranks_are_to_come_back(expected, workers, coming):
    old = view(*(member(rank, f"m{rank}") for rank in range(3)), member(3, "m3", "b"))
    nodes = {"a": node("a", workers, expected=expected), "b": node("b", ["m3"])}
    after, _ = next_view(0.0, MembershipState(view=old, nodes=nodes, next_epoch=6))
    assert after.coming == coming


def test_nobody_comes_back_to_a_node_that_is_gone_or_to_a_job_that_is_done():
    old = view(member(0, "m0"), member(1, "m1", "b"))
    gone = {"a": node("a", ["m0"]), "b": node("b", [], liveness=NodeLiveness.GONE, expected=1)}
    done = {"a": node("a", ["m0"]), "b": node("b", [], expected=1, fates={"m1": Fate.FINISHED})}
    for nodes in (gone, done):
        after, _ = next_view(0.0, MembershipState(view=old, nodes=nodes, next_epoch=6))
        assert after.coming == ()


def test_a_delta_that_does_not_fit_is_refused():
    delta = NewView(base_epoch=4, gone=(), new=(), view=View(epoch=6, members=(), reason=""))
    with pytest.raises(ProtocolError, match="does not apply to view 5"):
        apply_delta(view(), delta)


@given(
    lost=st.sets(st.integers(0, 5)),
    joined=st.lists(st.tuples(st.sampled_from("ab"), st.booleans()), max_size=6),
    vacant=st.sets(st.integers(0, 8)),
)
def test_any_change_leaves_one_worker_per_rank_and_nobody_dead(lost, joined, vacant):
    old = view(*(member(rank, f"m{rank}", "ab"[rank % 2]) for rank in range(6)))
    vacancies = free(*((rank, f"d{rank}", "a") for rank in vacant - set(range(6))))
    workers = {"a": [], "b": []}
    for m in old.members:
        if m.rank not in lost:
            workers[m.node_id].append(record(m.worker_id, m.rank, member=True))
    for i, (owner, replaces) in enumerate(joined):
        workers[owner].append(record(f"j{i}", i, replaces=f"m{i}" if replaces else ""))
    nodes = [node(name, found, index=i) for i, (name, found) in enumerate(workers.items())]
    new, _ = next_view(0, state(old, *nodes, vacancies=vacancies))
    if not lost and not joined:
        assert new is None
        return
    assert len(set(new.ranks())) == len(new.ranks())
    assert list(new.ranks()) == sorted(new.ranks())
    assert set(new.worker_ids()) == {w.worker_id for found in workers.values() for w in found}
    for m in old.members:
        if m.rank not in lost:
            assert new.rank_of(m.worker_id) == m.rank


def test_ranks_begin_at_zero_when_nobody_is_left():
    home = node("a", ["x", "y"])
    assert assign_ranks([(home, worker) for worker in home.report.workers], free=(), staying=()) == {"x": 0, "y": 1}


def test_a_peer_with_the_previous_view_gets_only_the_delta():
    old = view(member(0, "m0"), member(1, "m1"))
    new = replace(old, epoch=6, members=old.members[:1])
    delta = delta_between(old, new)
    full = NewView(view=new)
    assert view_update_for(5, full, delta) is delta
    assert view_update_for(4, full, delta) is view_update_for(5, full, None) is full


@pytest.mark.parametrize(
    ("other", "fields", "expected"),
    [
        (node("b", ["m1"]), {}, False),
        (node("b", fates={"m1": Fate.LOST}), {}, False),
        (node("b", fates={"m1": Fate.DEPARTED}, liveness=NodeLiveness.GONE), {}, False),
        (node("b", ["m1"], liveness=NodeLiveness.GONE), {}, True),
        (node("b", ["m1"]), {"evicted": frozenset({"m1"})}, True),
        (node("b", ["m1"]), {"term": 1}, True),
    ],
)
def test_a_lost_node_an_eviction_or_a_new_primary_may_split_the_job_and_a_lost_worker_does_not(other, fields, expected):
    old = view(member(0, "m0"), member(1, "m1", "b"))
    assert changes_in(state(old, node("a", ["m0"]), other, **fields)).may_diverge is expected


def test_workers_wait_for_the_rest_of_their_node_only_if_it_is_new_and_only_for_a_while():
    known = node("a", ["m0", "x"], expected=3, coming=1)
    new = node("b", ["y"], index=1, expected=2, coming=1)
    joining = state(view(member(0, "m0")), known, new)
    admission = Admission()
    assert admission.with_delayed_joiners(10.0, joining, 5.0).waiting == {"y"}
    assert admission.with_delayed_joiners(14.0, joining, 5.0).waiting == {"y"}
    assert admission.with_delayed_joiners(15.0, joining, 5.0).waiting == set()


def in_groups(name, count, index=0):
    """A node whose new workers form groups of two."""
    join = Join(address={GROUP_SIZE: 2})
    return node(name, [replace(record(f"{name}{n}", n), join=join) for n in range(count)], index=index)


def test_a_job_forms_with_each_group_on_one_host():
    new, _ = next_view(0, state(None, in_groups("a", 3), in_groups("b", 4, 1)))
    assert new.ranks_by_worker() == {"a0": 0, "a1": 1, "a2": 2, "b0": 4, "b1": 5, "b2": 6, "b3": 7}


@pytest.mark.parametrize(
    ("newcomers", "ranks"),
    [(in_groups("c", 2), [4, 5]), (in_groups("a", 2), [1, 4]), (in_groups("c", 1), [1])],
    ids=["of another host", "of the same host", "too few for a group"],
)
def test_newcomers_complete_a_group_of_another_host_only_if_they_can_form_none(newcomers, ranks):
    staying = [member(0, "m0"), member(2, "m2"), member(3, "m3")]
    joiners = [(newcomers, worker) for worker in newcomers.report.workers]
    assert [*assign_ranks(joiners, [Vacancy(rank=1, worker_id="m1", node_id="gone")], staying).values()] == ranks


def test_a_newcomer_with_a_lower_rank_is_not_the_oldest():
    new, _ = next_view(0, state(view(member(1, "m1")), node("a", ["x", "m1"])))
    assert [(m.worker_id, m.joined_epoch) for m in new.members] == [("x", 6), ("m1", 0)]
    assert new.oldest().worker_id == "m1"
