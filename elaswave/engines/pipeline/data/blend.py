"""Blends data sets by weights. Source and sample follow from the seed and the position alone.

The first source takes its share of all positions, evenly spaced; the second its share of the remaining ones, and so on.
So any stretch of a training has the weights' proportions, within a few samples. Each source is read in its own epochs.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Sequence
from fractions import Fraction
from itertools import accumulate
from typing import Any

import torch

from elaswave.base.splitmix import mix
from elaswave.engines.pipeline.data.microbatch import shuffled_index


class Blend:
    """The samples of some data sets, one set after the other, and the order in which a training reads them."""

    repeatable = True

    def __init__(self, datasets: Sequence[Any], weights: Sequence[float]) -> None:
        """Join the data sets; each gets the part of all positions that its weight has of their sum."""
        self._datasets = datasets
        self._first_samples = list(accumulate(map(len, datasets), initial=0))
        exact = [Fraction(str(weight)) for weight in weights]  # so that 0.7 and 0.3 are the same as 7 and 3
        remaining = list(accumulate(reversed(exact)))[::-1]
        self._shares = [(weight / rest).as_integer_ratio() for weight, rest in zip(exact, remaining, strict=True)]

    def __len__(self) -> int:
        return self._first_samples[-1]

    def sample(self, index: int) -> torch.Tensor:
        number = bisect_right(self._first_samples, index) - 1
        return self._datasets[number].sample(index - self._first_samples[number])

    def index_at(self, seed: int, position: int) -> int:
        """Return the sample that a training reads after `position` others."""
        for number, (share, whole) in enumerate(self._shares):
            taken, remainder = divmod(position * share + whole // 2, whole)  # positions that this source has had
            if remainder + share >= whole:
                size = len(self._datasets[number])
                return self._first_samples[number] + shuffled_index(mix(seed) ^ number, taken, size)
            position -= taken
        raise AssertionError("the last source takes all remaining positions")

    def identity(self) -> str:
        text = f"{self._shares} {[dataset.identity() for dataset in self._datasets]}"
        return hashlib.sha256(text.encode()).hexdigest()[:16]
