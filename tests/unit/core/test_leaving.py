"""Whether a loop was left by choice or by an error."""

import sys
from contextlib import nullcontext

import pytest

from elaswave.core.ending import is_left_by_choice


def numbers(found):
    try:
        yield from range(3)
    except GeneratorExit:
        found.append(is_left_by_choice(sys._getframe().f_back))
        raise


def left_by_break(found):
    for _ in numbers(found):
        with nullcontext():
            break


def left_by_return(found):
    with nullcontext():
        for number in numbers(found):
            with nullcontext():
                return [number]
    return None


def left_by_error(found):
    with nullcontext():
        for number in numbers(found):
            number.nothing()


def left_by_error_in_a_block(found):
    for number in numbers(found):
        with nullcontext():
            raise ValueError(number)


def left_by_exit(found):
    for _ in numbers(found):
        sys.exit()


@pytest.mark.parametrize(
    ("leave", "chosen"),
    [
        (left_by_break, True),
        (left_by_return, True),
        (left_by_error, False),
        (left_by_error_in_a_block, False),
        (left_by_exit, False),
    ],
)
def test_the_instruction_tells_how_a_loop_was_left(leave, chosen):
    found = []
    try:
        leave(found)
    except AttributeError, ValueError, SystemExit:
        assert not chosen
    assert found == [chosen]


def test_a_loop_that_runs_to_its_end_is_not_left():
    found = []
    assert list(numbers(found)) == [0, 1, 2]
    assert not found
