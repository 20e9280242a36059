"""The checker of the simulation finds every kind of violation in a history that was doctored for it."""

from types import SimpleNamespace

import pytest
from support.simulation.checker import Checker, Violation

from elaswave.base.topology import View, ViewMember
from elaswave.errors import DeadlineExceeded, Fenced, ProtocolError, Unrecoverable

NODE = SimpleNamespace(node_id="n1", life="l")
OTHER_NODE = SimpleNamespace(node_id="n2", life="l")


def view(epoch, *workers, **more):
    members = tuple(
        ViewMember(rank=rank, worker_id=worker, node_id="n1", host_id="h", pid=rank)
        for rank, worker in enumerate(workers)
    )
    return View(epoch=epoch, members=more.pop("members", members), reason="", **more)


def worker(name="a", epoch=1, node="n1", life="l"):
    return SimpleNamespace(
        worker_id=name,
        node=SimpleNamespace(node_id=node, life=life),
        course=SimpleNamespace(entered_epoch=epoch),
        step=0,
        finished=False,
    )


@pytest.fixture
def checker():
    found = Checker()
    found.published(NODE, view(1, "a", "b"), 0)
    for name in "ab":
        found.received(worker(name), view(1, "a", "b"))
        found.restored(worker(name), view(1, "a", "b"), 0, {"a": 0, "b": 0})
    return found


def test_a_clean_history_passes(checker):
    for step in (1, 2):
        for name in "ab":
            checker.round(worker(name), (1, step), f"commit {step}")
            checker.committed(worker(name), step)
    checker.left(worker("a"), Fenced("out"))
    assert checker.committed_max == 2


def test_a_primary_does_not_wait_for_others(checker):
    checker.published(NODE, view(2, "a"), 1, unheard=["n9"])
    with pytest.raises(Violation, match=r"before nodes \['n1'\] could be heard"):
        checker.published(NODE, view(3, "a"), 2, unheard=["n1"])


@pytest.mark.parametrize(
    ("node", "doctored", "follows", "match"),
    [
        (OTHER_NODE, view(1, "a", "b"), 0, "both published view 1"),
        (NODE, view(1, "a"), 0, "both published view 1"),
        (NODE, view(2, "a", "a"), 1, "twice"),
        (NODE, view(2, members=(*view(2, "a").members, *view(2, "b").members)), 1, "twice"),
        (NODE, view(2, members=view(2, "a", "b").members[::-1]), 1, "order of rank"),
        (NODE, view(2, "a", departed=frozenset("a")), 1, "have left"),
        *((NODE, view(2, "a"), follows, f"follows view {follows}") for follows in (2, 3, 7)),
    ],
)
def test_views_that_cannot_be(checker, node, doctored, follows, match):
    with pytest.raises(Violation, match=match):
        checker.published(node, doctored, follows)


def test_views_out_of_order(checker):
    checker.published(NODE, view(2, "a"), 1)
    checker.received(worker(), view(2, "a"))
    with pytest.raises(Violation, match="view 1 after view 2"):
        checker.received(worker(), view(1, "a", "b"))


def test_a_member_on_another_node(checker):
    checker.published(NODE, view(2, "a"), 1)
    with pytest.raises(Violation, match="on node n1"):
        checker.received(worker(node="n2"), view(2, "a"))


def test_members_at_different_points(checker):
    checker.round(worker("a"), (1, 5), "vote 3")
    with pytest.raises(Violation, match="'vote 3' while b is at 'commit 3'"):
        checker.round(worker("b"), (1, 5), "commit 3")


@pytest.mark.parametrize("before", [{"a": 2}, {"a": 0}])
def test_a_commit_is_lost(checker, before):
    checker.published(NODE, view(2, "a"), 1)
    for step in (1, 2):
        checker.committed(worker("b"), step)
    with pytest.raises(Violation, match="was committed"):
        checker.restored(worker("a", 2), view(2, "a"), 1, before)


def test_a_step_that_a_recovery_has_committed_is_repeated(checker):
    checker.committed_by_recovery(worker("b"), 1)
    checker.published(NODE, view(2, "a"), 1)
    with pytest.raises(Violation, match="step 1 was committed"):
        checker.restored(worker("a", 2), view(2, "a"), 0, {"a": 0})


def test_state_is_gone_though_there_were_snapshots_enough(checker):
    checker.committed(worker("b"), 1)
    checker.published(NODE, view(2, "a", "c"), 1)
    checker.published(NODE, view(3, "c"), 2)
    checker.state_lost(worker("c", 3), view(3, "c"), copies=2)  # two members had one snapshot of each shard
    checker.state_lost(worker("a", 2), view(2, "a", "c"), copies=0)
    with pytest.raises(Violation, match="only 1 members were lost"):
        checker.state_lost(worker("a", 2), view(2, "a", "c"), copies=1)


@pytest.mark.parametrize(("steps", "match"), [((2,), "next one is 1"), ((1, 1), "next one is 2"), ((1, 3), "is 2")])
def test_steps_left_out_or_committed_twice(checker, steps, match):
    for step in steps[:-1]:
        checker.committed(worker(), step)
    with pytest.raises(Violation, match=match):
        checker.committed(worker(), steps[-1])


def test_two_branches_go_on(checker):
    checker.published(NODE, view(2, "a"), 1)
    checker.published(OTHER_NODE, view(17, "b"), 1)
    checker.restored(worker("a", 2), view(2, "a"), 0, {"a": 0})
    with pytest.raises(Violation, match="views 2 and 17 both go on"):
        checker.restored(worker("b", 17), view(17, "b"), 0, {"b": 0})


def test_two_lives_commit(checker):
    checker.committed(worker(), 1)
    with pytest.raises(Violation, match="another life"):
        checker.committed(worker("x", life="other"), 1)


def test_the_minority_goes_on(checker):
    checker.committed(worker("a"), 1)
    checker.published(NODE, view(17, "b"), 1)
    checker.restored(worker("b", 17), view(17, "b"), 1, {"b": 0})
    checker.committed(worker("b", 17), 2)
    checker.committed(worker("a"), 2)
    with pytest.raises(Violation, match="lives twice"):
        checker.committed(worker("a"), 3)


@pytest.mark.parametrize(
    ("event", "arguments", "match"),
    [
        (Checker.received, (worker("b"), view(1, "b")), "another view 1"),
        (Checker.restored, (worker("b"), view(1, "a", "b"), 1, {"a": 1, "b": 1}), "different steps"),
        (Checker.committed, (worker(epoch=9), 1), "nobody has begun"),
        (Checker.left, (worker(), DeadlineExceeded("late")), "late"),
        (Checker.left, (worker(), ProtocolError("odd")), "odd"),
        (Checker.protocol_error, (NODE, ProtocolError("odd")), "odd"),
    ],
)
def test_events_that_must_not_happen(checker, event, arguments, match):
    with pytest.raises(Violation, match=match):
        event(checker, *arguments)


def test_lost_state_is_remembered(checker):
    checker.left(worker(), Unrecoverable("shard 1"))
    assert checker.unrecoverable == "shard 1"
