"""A script's loop over batches neither counts the additional ones, nor ends before them."""

import sys

import pytest
from tqdm import tqdm

from elaswave.integrations.script_loop import ScriptLoop


class Twice:
    """Has two batches for each number."""

    def __init__(self):
        self.left = [0, 0, 1, 1, 2, 2]

    def __iter__(self):
        loop = ScriptLoop(sys._getframe())
        while self.left:
            number = self.left.pop(0)
            loop.count(number)
            try:
                yield number
            except GeneratorExit:
                if loop.was_left and number in self.left:
                    loop.enter_again(LookupError("no line is left"))
                raise


@pytest.mark.parametrize("wrap", [lambda batches: batches, lambda batches: tqdm(batches, disable=True)])
def test_enumerate_counts_a_batch_once_and_break_waits_for_the_last(wrap):
    loader, seen, tracer = Twice(), [], sys.gettrace()
    for number, batch in enumerate(wrap(loader), start=10):
        seen.append((number, batch))
        if number == 11:
            break
    assert seen == [(10, 0), (10, 0), (11, 1), (11, 1)]
    assert sys.gettrace() is tracer


def test_an_error_leaves_the_loop_at_once_and_a_return_is_refused():
    def train(loader, step):
        for _ in loader:
            return step()
        return None

    loader = Twice()
    with pytest.raises(ZeroDivisionError):
        train(loader, lambda: 1 / 0)
    assert len(loader.left) == 5
    with pytest.raises(LookupError, match="no line is left"):
        train(Twice(), lambda: 1)


def test_an_iterator_that_outlives_its_enumerate_is_left_alone():
    batches = iter(Twice())
    assert [next(enumerate(batches)) for _ in range(3)] == [(0, 0), (0, 0), (0, 1)]
