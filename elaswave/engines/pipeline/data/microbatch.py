"""Shuffles samples by a pure function of the seed and of how many were read, so no loader state can be lost.

Each epoch has a keyed permutation: a Feistel network over the next power of four, repeated until the result is in
range (Black and Rogaway, https://doi.org/10.1007/3-540-45760-7_9).
"""

from collections.abc import Iterable, Sequence
from typing import Self

from elaswave.base.splitmix import mix

ROUNDS = 4


class SampleIds(tuple[int, ...]):
    """The ids of a micro-batch's samples, with the keys for their random draws.

    The run has read `first` samples before, so each epoch has other random draws. `in_dataset` has the same
    samples by their indices in the data set, if those are other numbers.
    """

    seed: int
    first: int
    in_dataset: SampleIds | None = None

    def __new__(cls, ids: Iterable[int], seed: int, first: int) -> Self:
        instance = super().__new__(cls, ids)
        instance.seed = seed
        instance.first = first
        return instance

    def key(self, position: int) -> int:
        """Return the seed for random draws of the sample at a position in the micro-batch."""
        return mix(mix(self.seed) ^ (self.first + position))


def in_dataset(ids: Sequence[int]) -> Sequence[int]:
    """Return the samples' indices in the data set: `ids.in_dataset` if it is set, or else `ids` themselves."""
    return getattr(ids, "in_dataset", None) or ids


def shuffled_index(seed: int, position: int, num_samples: int) -> int:
    """Return the index of the sample at `position` in the run; each epoch is shuffled anew."""
    epoch, index = divmod(position, num_samples)
    return permute(index, num_samples, mix(mix(seed) ^ epoch))


def permute(index: int, size: int, key: int) -> int:
    """Return the image of `index` under the pseudo-random permutation of range(size) that `key` selects."""
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    # The network permutes a larger range, so it is applied again until the result is below `size`.
    while True:
        index = _feistel(index, half_bits, key)
        if index < size:
            return index


def _feistel(value: int, half_bits: int, key: int) -> int:
    """Permute the numbers of `2 * half_bits` bits with a Feistel network that `key` selects."""
    mask = (1 << half_bits) - 1
    left = value >> half_bits
    right = value & mask
    for number in range(ROUNDS):
        left, right = right, left ^ (mix(key ^ (number << 56) ^ right) & mask)
    return left << half_bits | right
