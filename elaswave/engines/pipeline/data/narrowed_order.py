"""The order of a source that has lost files to `exclude`.

The epoch that was begun keeps its permutation and the bounds of its samples, and passes over each sample that has a
token of these files. A sorted table of the positions to pass over finds any sample by bisection. Later epochs permute
the remaining files' own samples, and need no table.
"""

from bisect import bisect_right
from fractions import Fraction
from functools import lru_cache
from itertools import pairwise

import numpy as np

from elaswave.base.splitmix import mix
from elaswave.engines.pipeline.data.microbatch import ROUNDS, half_bits_of, shuffled_index
from elaswave.state.checkpoint.manifests import SampleRange, SourcePosition

CHUNK_SAMPLES = 1 << 16  # are inverted at once, in the processor's cache


class NarrowedOrder:
    """Finds the samples of a source that has a `narrowing`, from its count on."""

    def __init__(self, source: SourcePosition) -> None:
        assert source.narrowing is not None
        self._source = source
        self._key = source.key
        self._begun = begun = source.narrowing
        self._end = begun.end
        ranges = begun.ranges if source.count < self._end else ((0, begun.size, 0),)
        self._kept_before = _kept_before_each_skip(source.key, begun.epoch, begun.size, ranges)

    def position(self, count: int) -> int:
        """Return the position in the begun epoch's permutation of the sample that is read after `count` others."""
        rank = count - self._begun.start
        return rank + int(self._kept_before.searchsorted(rank, "right"))

    def index(self, count: int) -> int | Fraction:
        """Return the sample that is read after `count` others; a fraction if it begins within one of a stream."""
        begun, source = self._begun, self._source
        if count >= self._end:
            return shuffled_index(self._key, (begun.epoch + 1) * source.size + count - self._end, source.size)
        index = shuffled_index(self._key, begun.epoch * begun.size + self.position(count), begun.size)
        first, _, offset = begun.ranges[bisect_right(begun.ranges, (index + 1,)) - 1]
        whole, rest = divmod(offset, source.layout.stride)
        return index - first + (Fraction(offset, source.layout.stride) if rest else whole)


def epochs_of(source: SourcePosition) -> Fraction:
    """Return how many epochs of a source have been read."""
    begun = source.narrowing
    if begun is None:
        return Fraction(source.count, source.size or 1)
    if source.count < begun.end:
        return begun.epoch + Fraction(source.count - begun.start, begun.end - begun.start)
    return begun.epoch + 1 + Fraction(source.count - begun.end, source.size)


def kept_before(position: int, key: int, epoch: int, size: int, ranges: tuple[SampleRange, ...]) -> int:
    """Return how many samples of some ranges come before a position in an epoch's permutation."""
    table = _kept_before_each_skip(key, epoch, size, ranges)
    return position - bisect_right(range(len(table)), position - 1, key=lambda skip: table[skip] + skip)


@lru_cache(32)  # each recovery plans the schedule again
def _kept_before_each_skip(key: int, epoch: int, size: int, ranges: tuple[SampleRange, ...]) -> np.ndarray:
    """Return, in an epoch's order, for each sample outside the ranges how many of those inside come before it."""
    chunks = [np.empty(0, np.int64)]
    for (_, start, _), (stop, _, _) in pairwise([(0, 0, 0), *ranges, (size, size, 0)]):
        for first in range(start, stop, CHUNK_SAMPLES):
            indices = np.arange(first, min(stop, first + CHUNK_SAMPLES), dtype=np.uint64)
            chunks.append(_positions_of(indices, size, mix(mix(key) ^ epoch)).astype(np.int64))
    positions = np.concatenate(chunks)
    positions.sort()
    return positions - np.arange(len(positions))


def _positions_of(indices: np.ndarray, size: int, key: int) -> np.ndarray:
    """Invert `microbatch.permute` for an array of uint64, in place."""
    half_bits = half_bits_of(size)
    mask = (1 << half_bits) - 1
    walking = np.arange(len(indices))
    while len(walking):
        left, right = indices[walking] >> half_bits, indices[walking] & mask
        for number in reversed(range(ROUNDS)):
            left, right = right ^ (_mixed(left ^ (key ^ (number << 56))) & mask), left
        indices[walking] = values = left << half_bits | right
        walking = walking[values >= size]
    return indices


def _mixed(words: np.ndarray) -> np.ndarray:
    """Return `splitmix.mix` of each uint64."""
    words = words + 0x9E3779B97F4A7C15
    words = (words ^ (words >> 30)) * 0xBF58476D1CE4E5B9
    words = (words ^ (words >> 27)) * 0x94D049BB133111EB
    return words ^ (words >> 31)
