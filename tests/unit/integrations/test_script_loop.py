"""A script's loop over batches neither counts the additional ones, nor ends before them."""

import gc
import sys
from contextlib import suppress

import pytest
from tqdm import tqdm

from elaswave.integrations.interface.loops.script_loop import ScriptLoop


class Twice:
    """Has two batches for each number."""

    def __init__(self):
        self.left = [0, 0, 1, 1, 2, 2]
        self.left_loop = None

    def __iter__(self):
        loop = ScriptLoop(sys._getframe(), self.left_loop)
        self.left_loop = None
        while self.left:
            number = self.left.pop(0)
            loop.begin_batch(sys._getframe(), number)
            if number in self.left:
                loop.trap_exit(LookupError("no line is left"))
            try:
                yield number
            except GeneratorExit:
                self.left_loop = loop if loop.on_generator_close() else None
                raise
            loop.release_trap()


@pytest.mark.parametrize("wrap", [lambda batches: batches, lambda batches: tqdm(batches, disable=True)])
def test_enumerate_counts_a_batch_once_and_break_waits_for_the_last(wrap):
    loader, seen, tracer = Twice(), [], sys.gettrace()
    for number, batch in enumerate(wrap(loader), start=10):
        seen.append((number, batch))
        if number == 11:
            break
    assert seen == [(10, 0), (10, 0), (11, 1), (11, 1)]
    assert sys.gettrace() is tracer


@pytest.mark.parametrize("wrap", [enumerate, lambda batches: tqdm(enumerate(batches), disable=True)])
@pytest.mark.parametrize("hide", [gc.freeze, lambda: gc.collect(0)])
def test_enumerate_is_found_although_it_is_frozen_or_old(hide, wrap):
    numbers, batches = [], wrap(Twice())
    hide()
    for number, _ in batches:
        hide()
        numbers.append(number)
    assert numbers == [0, 0, 1, 1, 2, 2]


@pytest.mark.parametrize(
    ("body", "left"),
    [
        ("if n == 1:\n   break", [2, 2]),
        ("if n == 1:\n   return n + 1", [2, 2]),
        ("with suppress():\n   if n == 1: break\n n = None", [2, 2]),
        ("if n == 1: return", LookupError),
        ("1 / n", ZeroDivisionError),
    ],
)
def test_a_function_ends_after_the_last_batch_of_a_step_or_with_an_error(body, left):
    loader, names, tracer = Twice(), {"suppress": suppress}, sys.gettrace()
    exec(f"def train(loader):\n for n in loader:\n  {body}", names)
    if isinstance(left, list):
        names["train"](loader)
        assert loader.left == left
    else:
        with pytest.raises(left):
            names["train"](loader)
    assert sys.gettrace() is tracer


def test_an_iterator_that_outlives_its_enumerate_is_left_alone():
    batches = iter(Twice())
    assert [next(enumerate(batches)) for _ in range(3)] == [(0, 0), (0, 0), (0, 1)]


def test_a_loop_that_comes_to_its_end_is_not_entered_again():
    seen = []
    for _, number in zip(range(3), Twice(), strict=False):
        seen.append(number)
    assert seen == [0, 0, 1]


def test_an_error_leaves_a_loop_over_a_held_iterator():
    batches, seen = iter(Twice()), []
    with suppress(ZeroDivisionError):
        for number in batches:
            seen.append(number)
            seen.append(1 / number)
    assert seen == [0]
