"""How long a primary waits: for nodes that it took over, for changes that may share a view, for missing workers."""

from elaswave.base.topology import View, ViewMember
from elaswave.control.detector import NodeLiveness, Timeouts
from elaswave.control.primary.coordinator import Timers
from elaswave.control.primary.membership import MembershipState, NodeState
from elaswave.control.protocol.messages import Join, NodeEntry, Report, WorkerRecord

TIMEOUTS = Timeouts(heartbeat_s=0.25, loss_coalesce_s=0.0625, join_coalesce_s=0.5, wait_for_workers_s=5)
MEMBER = ViewMember(rank=0, worker_id="a", node_id="n", host_id="h", pid=1)
VIEW = View(epoch=1, members=(MEMBER,), reason="")


def state(*workers: str, liveness=NodeLiveness.LIVE, coming: int = 0, min_workers: int = 1) -> MembershipState:
    """A job of one member, whose node reports these workers."""
    records = tuple(
        WorkerRecord(worker_id=worker, pid=1, local_rank=0, join=Join(), member=worker == "a") for worker in workers
    )
    report = Report(expected_workers=2, workers=records, coming=coming)
    node = NodeState(entry=NodeEntry(node_id="n", host_id="h"), liveness=liveness, report=report)
    return MembershipState(view=VIEW, nodes={"n": node}, min_workers=min_workers)


def test_changes_are_coalesced_from_the_first_one_on() -> None:
    timers = Timers(TIMEOUTS, lacks_workers_since=None)
    assert timers.with_due_times(1.0, state("a"), may_lose_more_nodes=False).join_due == 0.0
    assert not timers
    for now in (1.0, 1.25):
        due = timers.with_due_times(now, state("a", "b"), may_lose_more_nodes=False)
        assert due.join_due == timers.next_deadline == 1.5
    assert timers.with_due_times(1.25, state("b"), may_lose_more_nodes=False).loss_due == timers.next_deadline == 1.3125
    assert timers.with_due_times(1.3, state("a"), may_lose_more_nodes=False).loss_due == 0.0, "it was none"
    assert timers.next_deadline is None


def test_a_partition_is_decided_only_once_it_is_clear_who_is_cut_off() -> None:
    timers, cut = Timers(TIMEOUTS, lacks_workers_since=None), state(liveness=NodeLiveness.UNKNOWN)
    assert timers.with_due_times(1.0, cut, may_lose_more_nodes=True).loss_due == 1.125
    assert timers.with_due_times(1.0625, cut, may_lose_more_nodes=True).loss_due == 1.1875
    assert timers.with_due_times(1.125, cut, may_lose_more_nodes=False).loss_due == 1.1875


def test_a_new_primary_listens_until_all_have_come_or_the_time_is_up() -> None:
    timers = Timers(TIMEOUTS, lacks_workers_since=0.0)
    assert not timers.is_taking_over(0.0, awaited=True)
    timers.start_takeover(1.0, VIEW)
    assert timers.next_deadline == 1.0 + TIMEOUTS.takeover_s
    assert timers.is_taking_over(1.1, awaited=True)
    timers.resumed(2.0)
    assert timers.is_taking_over(1.9 + TIMEOUTS.takeover_s, awaited=True)
    assert not timers.is_taking_over(2.0 + TIMEOUTS.takeover_s, awaited=True)
    timers.start_takeover(9.0, VIEW)
    assert not timers.is_taking_over(9.0, awaited=False)
    assert not timers


def test_a_job_gives_up_once_it_has_been_short_of_workers_for_long() -> None:
    timers, paused = Timers(TIMEOUTS, lacks_workers_since=1.0), View(epoch=2, members=(MEMBER,), reason="", paused=True)
    short = state("a", min_workers=2)
    assert timers.exceeded_limit(5.9, short) is None
    assert timers.exceeded_limit(6.0, short) == "wait_for_workers_s"
    timers.published(5.0, paused)
    assert timers.exceeded_limit(6.0, short) == "wait_for_workers_s", "it still is"
    timers.published(5.0, VIEW)
    assert timers.exceeded_limit(99.0, short) is None
    timers.published(107.0, paused)
    assert timers.exceeded_limit(111.9, short) is None
    assert timers.exceeded_limit(112.0, short) == "wait_for_workers_s"


def test_workers_that_start_up_have_a_limit_of_their_own() -> None:
    timers, limit_s = Timers(TIMEOUTS, lacks_workers_since=0.0), TIMEOUTS.start_timeout_s
    short, starts = state("a", min_workers=2), state("a", min_workers=2, coming=1)
    assert timers.exceeded_limit(3.0, short) is None
    assert timers.exceeded_limit(30.0, starts) is None
    assert timers.exceeded_limit(31.0, short) is None, "missing for 4 s in all"
    assert timers.exceeded_limit(32.0, short) == "wait_for_workers_s"
    timers = Timers(TIMEOUTS, lacks_workers_since=0.0)
    assert timers.exceeded_limit(limit_s - 1, starts) is None
    assert timers.exceeded_limit(limit_s, starts) == "start_timeout_s"


def test_time_spent_on_starting_counts_through_one_pause_and_not_into_the_next() -> None:
    paused = View(epoch=2, members=(MEMBER,), reason="", paused=True)
    starts = state("a", min_workers=2, coming=1)
    half_s = TIMEOUTS.start_timeout_s / 2
    for views_between, limit in (([paused], "start_timeout_s"), ([VIEW, paused], None)):
        timers = Timers(TIMEOUTS, lacks_workers_since=1.0)
        assert timers.exceeded_limit(1.0 + half_s, starts) is None
        for view in views_between:
            timers.published(1.0 + half_s, view)
        assert timers.exceeded_limit(1.0 + 2 * half_s, starts) == limit


def test_a_renewed_wait_has_both_limits_in_full() -> None:
    starts, limit_s = state("a", min_workers=2, coming=1), TIMEOUTS.start_timeout_s
    timers = Timers(TIMEOUTS, lacks_workers_since=0.0)
    assert timers.exceeded_limit(limit_s / 2, starts) is None
    timers.renew_wait(limit_s / 2)
    assert timers.exceeded_limit(1.5 * limit_s - 0.25, starts) is None
    assert timers.exceeded_limit(1.5 * limit_s, starts) == "start_timeout_s"
