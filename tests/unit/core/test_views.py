"""The path through the views is the same for all, however many of them each has seen."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.topology import View, ViewMember
from elaswave.core.ending import note_dismissal
from elaswave.core.views import WorkerViews, at_boundary, end_of_interruptions, first_interrupting
from elaswave.errors import Dismissed, Fenced


def view(epoch: int, ids: str, *, departed: str = "", term: int = 0, paused: bool = False) -> View:
    members = tuple(ViewMember(rank=i, worker_id=w, node_id="n", host_id="h", pid=i) for i, w in enumerate(ids))
    return View(epoch=epoch, members=members, reason="", departed=frozenset(departed), term=term, paused=paused)


def test_a_death_interrupts_a_step() -> None:
    assert first_interrupting(view(1, "abc"), [view(2, "ab")], is_recovered=True) == view(2, "ab")


def test_a_join_waits_for_the_boundary() -> None:
    now, joined = view(1, "ab"), view(2, "abc")
    assert first_interrupting(now, [joined], is_recovered=True) is None
    assert at_boundary(now, [joined], agreed_epoch=1) is None
    assert at_boundary(now, [joined], agreed_epoch=2) == joined


def test_a_planned_leave_interrupts_a_recovery_but_not_a_step() -> None:
    left = view(2, "ab", departed="c")
    assert first_interrupting(view(1, "abc"), [left], is_recovered=True) is None
    assert first_interrupting(view(1, "abc"), [left], is_recovered=False) == left


def test_a_new_coordinator_restarts_a_recovery() -> None:
    again = view(2, "ab", term=1)
    assert first_interrupting(view(1, "ab"), [again], is_recovered=True) is None
    assert first_interrupting(view(1, "ab"), [again], is_recovered=False) == again


def test_a_paused_view_is_left_for_any_later_one() -> None:
    assert first_interrupting(view(1, "a", paused=True), [view(2, "ab")], is_recovered=False) == view(2, "ab")


def test_joiner_and_survivors_meet() -> None:
    """c waits in view 2, d in view 3; the survivors enter one view after the other."""
    seen = [view(2, "abc"), view(3, "abcd")]
    assert at_boundary(view(1, "ab"), seen, agreed_epoch=3) == view(2, "abc")
    assert at_boundary(view(2, "abc"), seen, agreed_epoch=3) == view(3, "abcd")


def test_joiner_that_died_before_it_was_let_in_is_skipped() -> None:
    seen = [view(2, "abc"), view(3, "ab"), view(4, "abd")]
    assert first_interrupting(view(1, "ab"), seen, is_recovered=True) is None
    assert at_boundary(view(1, "ab"), seen, agreed_epoch=4) == view(3, "ab")


def test_members_follow_one_that_has_missed_a_view() -> None:
    """b's node was away when view 2 was published: b knows view 3 alone, and enters it while a enters view 2."""
    a = WorkerViews(current=view(1, "ab"), entered_epoch=1, is_recovered=True)
    for coming in (view(2, "abc"), view(3, "abcd")):
        assert a.note_received(coming) is None
    a.enter(view(2, "abc"))
    assert a.next_to_enter("a", epoch_of_peers=2) is None, "whoever is where the others are waits for a newer view"
    assert a.next_to_enter("a", epoch_of_peers=3) == view(3, "abcd")


@st.composite
def histories(draw: st.DrawFn) -> list[View]:
    """Views in which workers come and go, one change at a time."""
    alive, departed, fresh = ["a", "b"], "", iter("cdefghijklmnopqrstuvwxyz")
    views = [view(1, "".join(alive))]
    for epoch in range(2, draw(st.integers(3, 12))):
        change = draw(st.sampled_from(["join", "die", "leave"]))
        if change == "join" or len(alive) < 2:
            alive.append(next(fresh))
        else:
            gone = alive.pop(draw(st.integers(0, len(alive) - 1)))
            departed += gone if change == "leave" else ""
        views.append(view(epoch, "".join(alive), departed=departed))
    return views


@given(histories(), st.data())
def test_whoever_sees_more_only_goes_further_along_the_same_path(views: list[View], data: st.DataObject) -> None:
    shorter = data.draw(st.integers(1, len(views)))
    early = end_of_interruptions(views[0], views[:shorter])
    assert end_of_interruptions(early, views) == end_of_interruptions(views[0], views)


def test_members_can_choose_a_view_that_only_adds_one() -> None:
    a, larger = WorkerViews(current=view(1, "ab"), entered_epoch=1), view(2, "abc")
    a.note_received(larger)
    assert a.next_to_enter("a", epoch_of_peers=0) is None
    a.agreed_next = larger
    assert a.next_to_enter("a", epoch_of_peers=0) == larger
    a.note_received(view(3, "ab"))
    assert a.next_to_enter("a", epoch_of_peers=0) == view(3, "ab")


def test_a_worker_begins_with_the_first_view_that_has_it_and_never_enters_a_paused_one() -> None:
    course = WorkerViews()
    for coming in (view(1, "b"), view(2, "ab", paused=True)):
        assert course.note_received(coming) is None
    assert course.next_to_enter("a", epoch_of_peers=0) is None
    course.note_received(view(3, "abc"))
    assert course.next_to_enter("a", epoch_of_peers=0) == view(3, "abc")


@pytest.mark.parametrize("has_rank", [True, False])
def test_a_worker_that_has_got_its_rank_too_late_tells_its_node_that_it_leaves(has_rank: bool) -> None:
    member = Mock(views=WorkerViews(), step=0)
    if has_rank:
        member.views.note_received(replace(view(2, "a"), finished=True))
    note_dismissal(member, Dismissed("the job was done"))
    assert member.client.depart.call_count == has_rank


def test_a_view_that_ends_the_job_or_lacks_the_worker_ends_the_worker() -> None:
    for last, error, words in (
        (replace(view(2, "a"), finished=True), Dismissed, "the job was done"),
        (view(2, "b"), Fenced, "view 2 does not contain this worker"),
    ):
        course = WorkerViews()
        course.enter(view(1, "ab"))
        assert course.note_received(last) == 2
        with pytest.raises(error, match=words):
            course.next_to_enter("a", epoch_of_peers=0)


def test_after_a_recovery_only_later_views_count_and_a_planned_leave_waits_for_the_boundary() -> None:
    course = WorkerViews(agreed_next=view(2, "ab"))
    course.note_received(view(2, "ab"))
    course.enter(view(2, "ab"))
    course.note_recovered()
    assert course.newer == []
    assert course.agreed_next is None
    assert course.newest_epoch == 2
    left = view(3, "a", departed="b")
    assert course.note_received(left) is None
    assert (course.at_boundary(2), course.at_boundary(3)) == (None, left)


def test_views_up_to_the_present_one_interrupt_nothing_and_new_connections_do() -> None:
    now, relinked = view(2, "ab"), replace(view(3, "ab"), relinks=1)
    assert first_interrupting(now, [view(1, "a"), view(2, "a"), relinked], is_recovered=True) == relinked
    assert at_boundary(now, [now], agreed_epoch=2) is None
    assert end_of_interruptions(now, [view(3, "a", departed="b")]).epoch == 3


def test_a_member_follows_only_one_that_is_ahead_and_only_into_a_view_that_it_has() -> None:
    course = WorkerViews(current=view(2, "ab"), entered_epoch=2, newer=[view(3, "abc"), view(4, "abcd")])
    assert [course.next_to_enter("a", ahead) for ahead in (2, 3, 4, 5)] == [None, view(3, "abc"), view(4, "abcd"), None]
