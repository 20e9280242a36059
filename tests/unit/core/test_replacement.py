"""Whether members wait for one that is on its way: by what all have seen, and all alike."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from support.planning import view_of
from support.set_clock import SetClock

from elaswave.base.topology import View, ViewMember
from elaswave.core import replacements, waiting
from elaswave.core.choice import Choice
from elaswave.core.replacements import MedianTimings, Timings, choose_replacement, merge_timings
from elaswave.core.views import WorkerViews
from elaswave.core.waiting import ReplacementWait
from elaswave.errors import DeadlineExceeded

SEEN = MedianTimings(steps_left=100, step_s=1.0, shrink_s=0.5, admit_s=0.2, arrival_s=20.0)


def view(ranks: list[int], epoch: int, coming: tuple[int, ...] = ()) -> View:
    return replace(view_of(ranks, epoch=epoch), coming=coming)


def with_newcomer(ranks: list[int], rank: int, epoch: int, coming: tuple[int, ...] = ()) -> View:
    new = ViewMember(rank=rank, worker_id="new", node_id="n0", host_id="h", pid=2)
    members = [*view_of(ranks, epoch=epoch).members, new]
    return View(epoch=epoch, members=tuple(sorted(members, key=lambda m: m.rank)), reason="", coming=coming)


BEFORE, LOST, BACK = view([0, 1, 2, 3], 2), view([0, 1, 3], 3, (2,)), with_newcomer([0, 1, 3], 2, 4)


def test_arrivals_are_timed_from_the_loss_and_medians_are_told():
    watch = SetClock(100.0)
    mine = Timings(watch)
    assert mine.row(7) == [7, -1, -1, -1, -1]
    for seconds in (2.0, 4.0):
        mine.note_view(BEFORE)
        mine.note_view(LOST)
        watch.now += seconds / 2
        mine.note_view(replace(LOST, epoch=4))
        watch.now += seconds / 2
        mine.note_view(BACK)
    mine.note_step(0.25)
    mine.note_recovery(0.5, BEFORE, LOST)
    mine.note_recovery(0.125, LOST, BACK)
    for before in (None, BACK):
        mine.note_recovery(9.0, before, BACK)
    assert mine.row(7) == [7, 250_000, 500_000, 125_000, 3_000_000]


def test_a_spare_that_is_there_at_once_is_no_arrival():
    mine = Timings(SetClock(100.0))
    mine.note_view(BEFORE)
    mine.note_view(with_newcomer([0, 1, 3], 2, 3))
    assert mine.row(0)[-1] == -1


def test_all_members_see_the_median_of_what_any_has_seen():
    rows = [[6, 2_000_000, -1, -1, 9_000_000], [7, 4_000_000, -1, 500_000, 7_000_000], [0, -1, -1, -1, -1]]
    assert merge_timings(rows, 10) == MedianTimings(steps_left=3, step_s=3.0, shrink_s=None, admit_s=0.5, arrival_s=8.0)


def test_the_last_step_is_not_the_end_of_a_loop_that_was_left_before():
    """It may be taken back, and is then done again by all; who has left its loop does none."""
    mine = Timings(SetClock(100.0))
    last = merge_timings([mine.row(10), mine.row(9)], 10)
    assert (last.steps_left, last.is_loop_left) == (0, False)
    mine.is_loop_left = True
    assert merge_timings([mine.row(4), Timings(SetClock(100.0)).row(4)], 10).is_loop_left


@pytest.mark.parametrize(
    ("seen", "now", "expected", "why"),
    [
        (SEEN, LOST, Choice.SHRINK, "faster than waiting"),
        (replace(SEEN, arrival_s=0.3), LOST, Choice.WAIT, "no replacement came in time"),
        (replace(SEEN, arrival_s=None), LOST, Choice.SHRINK, "continuing with 3 workers"),
        (replace(SEEN, step_s=None), LOST, Choice.SHRINK, "continuing with 3 workers"),
        (SEEN, with_newcomer([0, 1, 3], 2, 3), Choice.SWAP, "rank 2 replaced at once"),
        (SEEN, view([0, 1, 3], 3), None, ""),
    ],
)
def test_what_is_done_about_a_loss(seen: MedianTimings, now: View, expected: Choice | None, why: str):
    choice, reason = choose_replacement(seen, BEFORE, now)
    assert choice is expected
    assert why in reason


def test_one_that_has_just_come_decides_as_the_others_do():
    for seen in (SEEN, replace(SEEN, arrival_s=0.3)):
        assert choose_replacement(seen, None, LOST) == choose_replacement(seen, BEFORE, LOST)


def row_of_other(epoch: int, waited_s: float, *, is_coming: bool = True) -> list[object]:
    return [epoch, is_coming, waited_s, False, "a", False]


def job_of(epochs: list[int], monkeypatch: pytest.MonkeyPatch) -> Any:
    """One whose other member has received views up to these epochs, look by look; each look takes 0.1 s."""
    watch, told = SetClock(100.0), iter(epochs)
    views = WorkerViews(current=LOST, entered_epoch=3)
    job = SimpleNamespace(views=views, recorder=SimpleNamespace(clock=watch), agreed_epoch=0)
    job.agree_on_epoch = lambda epoch: setattr(job, "agreed_epoch", epoch)
    job.world = lambda: SimpleNamespace(rank=0)
    job.newest_epoch = lambda: views.newest_epoch

    def look(newer_than: int, deadline: object) -> None:
        watch.now += 0.1
        views.newer.append(BACK) if not views.newer and watch.now > 100.15 else None
        if not views.newer:
            raise DeadlineExceeded("not yet")

    job.client = SimpleNamespace(wait_view=look, coming_ranks=(2,), node_id="a", node_signal=0, is_leaving=False)
    monkeypatch.setattr(waiting, "gather_json", lambda group, row: [row, row_of_other(next(told), row[2])])
    return job


def test_the_view_is_entered_once_all_have_it(monkeypatch: pytest.MonkeyPatch):
    job = job_of([3, 3, 3, 4], monkeypatch)
    assert ReplacementWait.to_save_time(job, 10.0).next_view() == BACK
    assert job.agreed_epoch == 4


def test_a_leave_ends_a_wait_that_only_saves_time(monkeypatch: pytest.MonkeyPatch):
    job = job_of([3], monkeypatch)
    job.client.is_leaving = True
    assert ReplacementWait.to_save_time(job, 10.0).next_view() is None


def test_nobody_waits_for_ever(monkeypatch: pytest.MonkeyPatch):
    job = job_of([3] * 99, monkeypatch)
    assert ReplacementWait.to_save_time(job, 2.0).next_view() is None


@pytest.mark.parametrize(
    ("coming", "is_in_vain_for_other", "expected"), [((), True, None), ((2,), True, BACK), ((), False, BACK)]
)
def test_a_wait_for_a_coming_rank_ends_once_all_know_that_it_is_not(
    coming, is_in_vain_for_other, expected, monkeypatch: pytest.MonkeyPatch
):
    job = job_of([], monkeypatch)
    job.client.coming_ranks = coming
    monkeypatch.setattr(
        waiting, "gather_json", lambda group, row: [row, row_of_other(row[0], 0.0, is_coming=not is_in_vain_for_other)]
    )
    assert ReplacementWait.to_save_time(job, 10.0).next_view() == expected


def test_waiting_is_weighed_against_steps_that_are_longer_by_the_share_of_the_missing():
    seen = MedianTimings(steps_left=3, step_s=3.0, arrival_s=50.0)
    assert (
        choose_replacement(seen, BEFORE, LOST)[1]
        == "continuing with 3 workers, which is about 47 s faster than waiting"
    )
    priced = replace(seen, shrink_s=2.0, admit_s=4.0)
    assert (
        choose_replacement(priced, BEFORE, LOST)[1]
        == "continuing with 3 workers, which is about 49 s faster than waiting"
    )


def test_several_places_that_are_taken_at_once_are_named():
    successors = [replace(member, worker_id=f"new{member.rank}") for member in BEFORE.members[2:]]
    swapped = replace(BEFORE, epoch=3, members=(*BEFORE.members[:2], *successors))
    assert choose_replacement(SEEN, BEFORE, swapped) == (Choice.SWAP, "ranks 2-3 replaced at once")


def test_only_the_last_measurements_count():
    timings = Timings(SetClock(100.0))
    for seconds in [9.0] * 3 * replacements.REMEMBERED + [1.0] * replacements.REMEMBERED:
        timings.note_step(seconds)
    assert timings.row(0)[1] == 1_000_000


def test_the_wait_ends_when_all_members_are_past_the_limit(monkeypatch: pytest.MonkeyPatch):
    job = job_of([], monkeypatch)
    waits_of_other_s = [9.0, 0.05, 0.051]
    waits_s = []

    def gather_json(group, row):
        waits_s.append(row[2])
        return [row, row_of_other(3, waits_of_other_s.pop(0))]

    monkeypatch.setattr(waiting, "gather_json", gather_json)
    assert ReplacementWait.to_save_time(job, 0.05).next_view() is None
    assert waits_s == pytest.approx([0.0, 0.1, 0.2])


def test_timings_of_another_length_are_refused():
    with pytest.raises(ValueError, match="zip"):
        merge_timings([Timings().row(1), Timings().row(1)[:-1]], 10)


def test_what_was_measured_long_ago_is_forgotten():
    watch: Any = SetClock(100.0)
    timings = Timings(watch)
    whole, shrunk = view([0, 1], 1), view([0], 2)
    timings.note_view(whole)
    for seconds in [50.0] * 20 + [1.0] * replacements.REMEMBERED:
        timings.note_view(shrunk)
        timings.note_recovery(seconds, whole, shrunk)
        watch.now += seconds
        timings.note_view(whole)
        timings.note_recovery(seconds, shrunk, whole)
        timings.note_step(seconds)
    assert merge_timings([timings.row(0)], 0) == MedianTimings(0, 1.0, 1.0, 1.0, 1.0)
