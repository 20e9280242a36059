"""Combinations of settings for tests that start a whole job for each."""

from collections.abc import Iterable, Sequence
from itertools import product
from typing import Any

import pytest


def only(*usual: Any, of: Iterable[Any]) -> list[Any]:
    """All values of one factor; all but the usual ones are run on purpose only, with `-m slow`."""
    return [pytest.param(value, marks=[] if value in usual else [pytest.mark.slow]) for value in of]


def in_turns(first: Iterable[Any], second: Sequence[Any]) -> list[Any]:
    """All pairs. Each value of the first factor is always run with one of the second, which take turns."""
    return [
        pytest.param(value, other, marks=[] if number % len(second) == turn else [pytest.mark.slow])
        for number, value in enumerate(first)
        for turn, other in enumerate(second)
    ]


def every_second(*factors: Iterable[Any], start: int = 0) -> list[Any]:
    """All combinations, one value of each factor; every second one is run on purpose only, with `-m slow`.

    Of three factors or more, each pair of values is still in one of the others: a fault that two of them cause together
    is found by every run of the tests.

    Args:
        factors: their values.
        start: 0 or 1: which half is always run.
    """
    found = []
    for places in product(*(enumerate(values) for values in factors)):
        rare = (sum(place for place, _ in places) + start) % 2
        found.append(pytest.param(*(value for _, value in places), marks=[pytest.mark.slow] if rare else []))
    return found
