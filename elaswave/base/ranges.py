"""Sets of integers, as ascending ranges `(start, stop)` that exclude their stop."""

from collections.abc import Iterable, Sequence
from itertools import starmap
from operator import sub

Range = tuple[int, int]
Ranges = tuple[Range, ...]

CHUNK = 256
"""Shards are cut only at multiples of this many elements, so that a sum over a chunk has the same bits in every cut."""


def count(ranges: Sequence[Range]) -> int:
    """Return how many integers the ranges contain."""
    return -sum(starmap(sub, ranges))  # the sum of stop - start


def join(ranges: Iterable[Range]) -> Ranges:
    """Merge ascending ranges where they touch, and drop the empty ones."""
    joined: list[Range] = []
    for start, stop in ranges:
        if start == stop:
            continue
        if joined and joined[-1][1] == start:
            start = joined.pop()[0]
        joined.append((start, stop))
    return tuple(joined)


def intersect(ranges: Sequence[Range], spans: Sequence[Range]) -> Ranges:
    """Return the intersection of two ascending sequences of disjoint ranges, cut wherever either is cut."""
    common = []
    i = 0
    j = 0
    while i < len(ranges) and j < len(spans):
        start = max(ranges[i][0], spans[j][0])
        stop = min(ranges[i][1], spans[j][1])
        if start < stop:
            common.append((start, stop))
        if ranges[i][1] < spans[j][1]:
            i += 1
        else:
            j += 1
    return tuple(common)


def within(ranges: Iterable[Range], start: int, stop: int) -> list[int]:
    """Return the numbers of the ranges that lie from `start` to before `stop`."""
    return [n for low, high in ranges for n in range(max(low, start), min(high, stop))]


def ranges_of(numbers: Iterable[int]) -> Ranges:
    return join((number, number + 1) for number in sorted(set(numbers)))
