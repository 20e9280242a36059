"""Which workers a fault hits, and what that has cost, from commits alone."""

from dataclasses import replace

import pytest

from elaswave.lab.bench.harness.jobs import (
    FaultKind,
    LoggedCommit,
    first_commit_of_replacement,
    first_commits_after,
    first_new_commits,
    healthy_step_s,
    join_cost,
    recovery_cost,
    victims,
)


def commit(slot: int, step: int, t: float, *, pid: int = 0, took: float = 0.1) -> LoggedCommit:
    return LoggedCommit(slot=slot, pid=pid or 100 + slot, step=step, begun=t - took, t=t)


HEALTHY = [commit(slot, step, step + 0.01 * slot) for step in range(1, 6) for slot in range(3)]
KILLED = 5.5


def test_healthy_step_is_the_time_between_commits_before_the_kill() -> None:
    later = [commit(0, 6, 100.0)]
    assert healthy_step_s([*HEALTHY, *later], KILLED, [0, 1]) == pytest.approx(1.0)


def test_steps_with_checks_do_not_make_a_fault_look_cheaper() -> None:
    checked = [replace(commit(0, step, 2.0 * step), has_checks=True) for step in range(1, 5)]
    assert healthy_step_s([*checked, commit(0, 5, 9.0)], 10.0, [0]) == 1.0


def test_an_attempt_that_began_before_the_kill_does_not_count() -> None:
    commits = [*HEALTHY, commit(0, 6, 5.55), commit(1, 6, 5.55)]
    assert first_commits_after(commits, KILLED, [0, 1]) is None
    commits += [commit(1, 7, 8.0), commit(0, 7, 9.0), commit(0, 8, 10.0)]
    found = first_commits_after(commits, KILLED, [0, 1])
    assert sorted((one.slot, one.t) for one in found) == [(0, 9.0), (1, 8.0)]


def test_steps_computed_again_do_not_count_after_a_restart() -> None:
    survivors_finish = [commit(0, 6, 5.55)]
    again = [commit(slot, step, 10.0 + step, pid=200 + slot) for slot in range(3) for step in (5, 6)]
    assert first_new_commits([*HEALTHY, *survivors_finish, *again], KILLED, [0, 1, 2]) is None
    new = [commit(slot, 7, 20.0 + slot, pid=200 + slot) for slot in range(3)]
    found = first_new_commits([*HEALTHY, *survivors_finish, *again, *new], KILLED, [0, 1, 2])
    assert max(one.t for one in found) == 22.0


def test_the_replacement_is_another_process_in_the_same_slot() -> None:
    commits = [*HEALTHY, commit(1, 6, 6.0), commit(2, 6, 6.0, pid=900), commit(2, 7, 7.0, pid=900)]
    found = first_commit_of_replacement(commits, KILLED, 2, 102)
    assert (found.pid, found.t) == (900, 6.0)
    assert first_commit_of_replacement(HEALTHY, KILLED, 2, 102) is None


def test_the_cost_is_the_delay_beyond_healthy_steps() -> None:
    commits = [*HEALTHY, commit(0, 6, 6.2), commit(0, 7, 7.2), commit(1, 7, 7.0)]
    assert recovery_cost(commits, KILLED, [0, 1], commits[-2], None).cost_s == pytest.approx(0.2)
    came = commit(3, 7, 7.2)
    assert recovery_cost([*commits, came], KILLED, [0, 1], came, None).cost_s is None


@pytest.mark.parametrize("workers", [3, 4, 16])
def test_victims_are_workers_and_not_all(workers: int) -> None:
    for fault_kind in FaultKind:
        for repetition in range(2 * workers):
            slots = victims(fault_kind, workers, repetition)
            assert len(set(slots)) == len(slots) < workers
            assert set(slots) <= set(range(workers))
    assert len(victims(FaultKind.TWO, workers, 0)) == 2


def test_whoever_joins_costs_the_longest_pause_that_it_has_caused() -> None:
    before = [commit(slot, n, 1.0 + 0.1 * n) for n in range(5) for slot in range(2)]
    assert join_cost(before, 1.45, 2) is None
    after = [commit(slot, 5 + n, 2.0 + 0.1 * n) for n in range(3) for slot in range(3)]
    found = join_cost([*before, *after], 1.45, 2)
    assert found.mttr_s == pytest.approx(0.6)
    assert found.healthy_step_s == pytest.approx(0.1)
    assert found.back_s == pytest.approx(0.55)
