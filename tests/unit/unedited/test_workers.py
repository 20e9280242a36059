"""Whose end counts when a script loses a process, and whether all begin again."""

import pytest

from elaswave.coordination.last_words import LastWords, words_of
from elaswave.coordination.supervise import Action
from elaswave.errors import ConfigError, Differs, RefusedError, WorkersDiffer
from elaswave.unedited import workers

WRONG = LastWords(error="KeyError: 'nothing'")


@pytest.mark.parametrize(
    ("ends", "limit", "why"),
    [
        ([(-9, None)] * 50, 100, ""),
        ([(-9, None)] * 3, 2, "--max-restarts=2"),
        ([(1, WRONG)] * 3, 100, "3 times in a row"),
        ([(1, WRONG), (1, WRONG), (-9, None), (1, WRONG)], 100, ""),
        ([(1, LastWords(error=f"OSError: block {n}")) for n in range(3)], 100, "3 times in a row"),
        ([(-11, None)] * 3, 100, "3 times in a row"),
        ([(2, None)], 100, "wrong use"),
    ],
)
def test_all_begin_again_unless_the_script_itself_is_wrong(ends, limit, why):
    past, verdicts = workers.Past(), []
    for exit_code, words in ends:
        past, verdict = workers.judge(past, exit_code, words, 60.0, limit)
        verdicts.append(verdict)
    assert {one.action for one in verdicts[:-1]} <= {Action.RESTART}
    assert verdicts[-1].action is (Action.GIVE_UP if why else Action.RESTART)
    assert why in verdicts[-1].why


def test_a_killed_process_or_the_oldest_error_is_the_cause():
    assert workers.first_of({0: 1, 1: -9, 2: 1}, {0: 5.0, 2: 6.0}) == 1
    assert workers.first_of({0: 1, 1: 1, 2: 3}, {0: 7.0, 1: 6.0}) == 1


def test_workers_that_differ_never_begin_again_where_nothing_compares_them():
    assert words_of(ConfigError("fsdp", True, "is not elastic")).refused
    for error in (RefusedError("other samples"), WorkersDiffer("weight", 1, "differs"), Differs("another loop")):
        assert not words_of(error).refused
