"""Which errors of workers end the job, and which are survived."""

from collections.abc import Iterable
from dataclasses import replace

from support.messages import MEMBER

from elaswave.base.topology import View
from elaswave.control.primary import failures as rules
from elaswave.control.primary.failures import ROUNDS_MAX, VIEWS_REMEMBERED_MAX, Failures
from elaswave.control.protocol.messages import Failed

ERROR = "OSError: cannot read photos/77.jpg"


def view(epoch: int, members: Iterable[str], *, finished: bool = False) -> View:
    there = tuple(replace(MEMBER, rank=n, worker_id=name) for n, name in enumerate(members))
    return View(epoch=epoch, members=there, reason="", finished=finished)


def failed(name: str, step: int = 0, epoch: int = 1, error: str = ERROR, *, lasting: bool = False) -> Failed:
    return Failed(worker_id=name, error=error, step=step, epoch=epoch, lasting=lasting)


def told(failures: Failures, views: list[View], ends: list[Failed]) -> list[str | None]:
    """What is decided at each end; every view is published before the end of the same place."""
    found = []
    for number, end in enumerate(ends):
        if number < len(views):
            failures.published(views[number])
        found.append(failures.add(views[min(number, len(views) - 1)], end, expected=3))
    return found


def test_the_job_ends_when_all_members_fail():
    *before, last = told(Failures(), [view(1, "abc")], [failed("a"), failed("b"), failed("c")])
    assert before == [None, None]
    assert last == f"every worker has failed in step 1: {ERROR}"


def test_a_sample_that_costs_one_worker_after_another_ends_the_job():
    views = [view(1, "abcdefgh"), view(2, "bcdefgh"), view(3, "cdefgh")]
    ends = [failed(name, step=6, epoch=epoch) for name, epoch in (("a", 1), ("b", 2), ("c", 3))]
    *before, last = told(Failures(), views, ends)
    assert before == [None, None]
    assert last == f"workers have failed {ROUNDS_MAX} times in a row in step 7: {ERROR}"


def test_workers_that_fail_together_leave_the_step_to_the_others():
    """A disk of one node takes all its workers, in the same view."""
    assert told(Failures(), [view(1, "abcdefgh")], [failed(name) for name in "abcdef"]) == [None] * 6


def test_errors_of_other_steps_do_not_add_up():
    ends = [failed(name, step=step, epoch=step) for step, name in enumerate("abcdef", 1)]
    assert told(Failures(), [view(n, "abcdefgh"[n - 1 :]) for n in range(1, 7)], ends) == [None] * 6


def test_the_members_of_an_old_view_do_not_count():
    """The job began with one worker, which fails when others are there."""
    failures = Failures()
    failures.published(view(1, "a"))
    failures.published(view(2, "abc"))
    assert failures.add(view(2, "abc"), failed("a", epoch=2), 3) is None


def test_before_the_job_has_formed_it_takes_all_workers_or_a_lasting_error():
    failures = Failures()
    assert [failures.add(None, failed(name, -1, -1), 3) for name in "aab"] == [None] * 3
    assert failures.add(None, failed("c", -1, -1), 3) == f"every worker has failed before it could join: {ERROR}"
    assert Failures().add(None, failed("a", -1, -1, "x = 1: no", lasting=True), 3) == "x = 1: no"


def test_newcomers_that_cannot_start_do_not_end_a_job_that_goes_on():
    failures = Failures()
    failures.published(view(1, "abc"))
    assert [failures.add(view(1, "abc"), failed(name, -1, -1, lasting=True), 3) for name in "xyz"] == [None] * 3


def test_nothing_ends_a_job_that_is_done():
    failures = Failures()
    failures.published(view(1, "a"))
    assert failures.add(view(2, "", finished=True), failed("a"), 1) is None


def test_a_step_that_kills_all_its_workers_ends_the_job_after_a_few_tries():
    failures, found = Failures(), []
    for life in range(ROUNDS_MAX):
        names = [f"{life}a", f"{life}b"]
        failures.published(view(2 * life + 1, names))
        found += [failures.add(view(2 * life + 2, ()), failed(name, error=""), 2) for name in names]
    assert found[:-1] == [None] * (2 * ROUNDS_MAX - 1)
    assert "every worker was killed in step 1, 3 times in a row" in found[-1]


def test_a_kill_in_an_unknown_step_does_not_begin_that_count_anew():
    failures = Failures()
    for life in range(ROUNDS_MAX):
        failures.published(view(2 * life + 1, [f"{life}a", f"{life}b"]))
        empty = view(2 * life + 2, ())
        assert failures.add(empty, failed(f"{life}a", error=""), 2) is None
        verdict = failures.add(empty, failed(f"{life}b", -1, error=""), 2)
    assert "every worker was killed in step 1, 3 times in a row" in verdict


def test_failures_in_a_row_end_the_job_from_its_first_step_on_and_before_that_only_those_of_all():
    views = [view(1, "abcd"), view(2, "bcd"), view(3, "cd"), view(4, "d")]
    for step, verdicts in (
        (0, [None, None, f"workers have failed 3 times in a row in step 1: {ERROR}"]),
        (-1, [None, None, None, f"every worker has failed before its first step: {ERROR}"]),
    ):
        ends = [failed(name, step, epoch) for epoch, name in enumerate("abcd", 1)]
        assert told(Failures(), views, ends)[: len(verdicts)] == verdicts


def test_kills_end_no_job_that_has_members_or_that_has_not_begun():
    for step, remaining in ((0, "z"), (-1, "")):
        failures = Failures()
        for life in range(2 * ROUNDS_MAX):
            failures.published(view(life, [f"{life}"]))
            assert failures.add(view(life, remaining), failed(f"{life}", step, error=""), 1) is None


def test_the_members_of_the_last_views_are_remembered_and_no_more():
    failures = Failures()
    for epoch in range(VIEWS_REMEMBERED_MAX + 1):
        failures.published(view(epoch, [f"{epoch}"]))
    running = view(99, "z")
    assert failures.add(running, failed("0", lasting=True), 1) is None
    assert failures.add(running, failed("1", lasting=True), 1) == ERROR


def test_kills_count_towards_the_bound_on_what_is_remembered_of_a_step(monkeypatch):
    monkeypatch.setattr(rules, "WORKERS_MAX", ROUNDS_MAX - 1)
    failures = Failures()
    for life in range(ROUNDS_MAX):
        failures.published(view(life, [f"{life}"]))
        assert failures.add(view(life, ()), failed(f"{life}", error=""), 1) is None, "the count has begun anew"
