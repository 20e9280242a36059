"""When a dead worker is started again, after what delay, and when not."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.processes import describe_exit
from elaswave.launch.restarts.policy import (
    BACKOFF_MAX_S,
    FAILURES_MAX,
    Action,
    RestartDecision,
    RestartHistory,
    WorkerEnd,
    decide,
    shell_status,
)

LIMIT = 100


def death(exit_code: int = -9, *, joined: bool = True, finished: bool = False) -> WorkerEnd:
    return WorkerEnd(exit_code=exit_code, has_joined=joined, is_job_finished=finished)


def verdicts_on(ends: list[WorkerEnd]) -> list[RestartDecision]:
    """For processes of one rank that end in turn."""
    verdicts, history = [], RestartHistory()
    for end in ends:
        verdicts.append(decide(end, history, LIMIT))
        history = verdicts[-1].history
    return verdicts


def test_first_death_is_replaced_at_once():
    verdict = decide(death(), RestartHistory(), LIMIT)
    assert verdict.action == Action.RESTART
    assert verdict.delay_s == 0.0
    assert verdict.history.restarts == 1


@pytest.mark.parametrize("end", [death(0), death(-9, finished=True), death(1, finished=True)])
def test_nobody_is_replaced_after_the_end(end: WorkerEnd):
    assert decide(end, RestartHistory(), LIMIT).action is Action.DONE


def test_an_error_of_the_script_behind_the_last_step_is_told():
    """Whereas the processes that are still there when others have finished may end in any way."""
    end = WorkerEnd(exit_code=1, has_joined=True, is_job_finished=True, failed_after_loop=True)
    verdict = decide(end, RestartHistory(), LIMIT)
    assert (verdict.action, verdict.why) == (Action.GIVE_UP, "it failed after the last step")
    newcomer = WorkerEnd(exit_code=1, has_joined=False, is_job_finished=True, failed_after_loop=True)
    assert decide(newcomer, RestartHistory(), LIMIT).action is Action.DONE
    assert decide(death(finished=True), RestartHistory(), LIMIT).why == "the job is complete"


def test_refused_is_final_and_says_so():
    verdict = decide(death(65, joined=False), RestartHistory(), LIMIT)
    assert verdict.action is Action.GIVE_UP
    assert "refused" in verdict.why


def test_a_worker_that_differs_from_the_others_is_not_replaced():
    assert decide(death(68), RestartHistory(), LIMIT).action is Action.GIVE_UP


def test_fenced_is_replaced_by_a_fresh_worker_however_often():
    assert {verdict.action for verdict in verdicts_on([death(66, joined=False)] * 20)} == {Action.RESTART}


def test_failed_starts_in_a_row_are_given_up():
    verdicts = verdicts_on([death(1, joined=False)] * FAILURES_MAX)
    assert [verdict.action for verdict in verdicts] == [Action.RESTART] * (FAILURES_MAX - 1) + [Action.GIVE_UP]
    assert "before it could join" in verdicts[-1].why


def test_one_good_life_forgives_failed_starts():
    assert decide(death(1), RestartHistory(failures=FAILURES_MAX - 1), LIMIT).history.failures == 0


def test_who_is_killed_at_its_start_waits_longer_and_longer_up_to_the_cap():
    delays = [verdict.delay_s for verdict in verdicts_on([death(-11, joined=False)] * 12)]
    assert delays[:4] == [0.0, 0.2, 0.4, 0.8]
    assert delays == sorted(delays)
    assert delays[-1] == BACKOFF_MAX_S


@pytest.mark.parametrize("exit_code", [-9, -11, 1])
def test_a_member_is_replaced_at_once_every_time(exit_code: int):
    """Only the primary knows whether its place should rest."""
    assert {verdict.delay_s for verdict in verdicts_on([death(exit_code)] * 12)} == {0.0}


@given(st.lists(st.tuples(st.sampled_from([1, 66, -9, -11]), st.booleans()), max_size=60))
def test_the_budget_holds(deaths: list[tuple[int, bool]]):
    history, restarts = RestartHistory(), 0
    for exit_code, joined in deaths:
        verdict = decide(death(exit_code, joined=joined), history, 7)
        if verdict.action is not Action.RESTART:
            break
        history, restarts = verdict.history, restarts + 1
    assert restarts <= 7


def test_exit_codes_in_words():
    assert [describe_exit(code) for code in (3, -9, -250)] == ["exit code 3", "SIGKILL", "signal 250"]


def test_the_last_restart_of_the_budget_is_granted():
    actions = [decide(death(), RestartHistory(restarts=used), 2).action for used in (1, 2)]
    assert actions == [Action.RESTART, Action.GIVE_UP]


def test_a_job_that_had_no_restarts_has_used_none_up():
    killed = WorkerEnd(exit_code=-9, has_joined=True)
    assert decide(killed, RestartHistory(), 0).why == "--max-restarts is 0"
    assert decide(killed, RestartHistory(restarts=2), 2).why == "it has used up its restarts (--max-restarts=2)"


def test_a_shell_shows_a_signal_above_128():
    assert [shell_status(code) for code in (0, 3, -9)] == [0, 3, 137]
    assert describe_exit(0) == "exit code 0"
