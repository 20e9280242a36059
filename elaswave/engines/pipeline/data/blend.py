"""Blends data sets by weights. The source of a sample follows from its position in the training.

The sources are the leaves of a Huffman tree, and each fork spreads its positions evenly over its sides. In any stretch
of positions a fork is off by less than one, of which a source feels only its share. The weights on the way to the root
grow like Fibonacci's numbers, so a source is off by less than 1 + 1 + 1/2 + 1/3 + 1/5 + ..., which is below 3.4.

Each source is read in its own epochs. The order of the sources doesn't depend on how much of each has been read, so a
training can go on from any counts.
"""

import hashlib
import heapq
from bisect import bisect_right
from collections.abc import Sequence
from fractions import Fraction
from functools import cached_property
from itertools import accumulate
from typing import Any, NamedTuple

import torch


class _Fork(NamedTuple):
    """Gives `share` of every `whole` positions to `left`, and the others to `right`; a leaf is a source's number."""

    left: _Fork | int
    right: _Fork | int
    share: int
    whole: int

    def left_of(self, positions: int) -> int:
        """Return how many of the first `positions` samples come from the left subtree, rounded to the nearest."""
        return (positions * self.share + self.whole // 2) // self.whole


def _tree_of(weights: Sequence[Fraction]) -> _Fork | int:
    """Build the Huffman tree of the weights; at each fork, the side with the earlier source is the left one."""
    trees: list[tuple[Fraction, int, _Fork | int]] = [(weight, number, number) for number, weight in enumerate(weights)]
    heapq.heapify(trees)
    while len(trees) > 1:
        pair = heapq.heappop(trees), heapq.heappop(trees)
        (weight, number, left), (other_weight, _, right) = sorted(pair, key=lambda tree: tree[1])
        total = weight + other_weight
        heapq.heappush(trees, (total, number, _Fork(left, right, *(weight / total).as_integer_ratio())))
    return trees[0][2]


class Shares:
    """Assigns each position in the training to a source, in proportion to the sources' weights."""

    def __init__(self, weights: Sequence[float]) -> None:
        self._num_sources = len(weights)
        self._tree = _tree_of(_exact(weights))

    def deal(self, position: int) -> tuple[int, int]:
        """Return the source of the sample at `position` in the training, and how many that source gave before."""
        node = self._tree
        while isinstance(node, _Fork):
            left = node.left_of(position)
            node, position = (node.left, left) if node.left_of(position + 1) > left else (node.right, position - left)
        return node, position

    def counts_at(self, position: int) -> list[int]:
        """Return how many of the positions before this one each source has got."""
        counts = [0] * self._num_sources
        waiting = [(self._tree, position)]
        while waiting:
            node, positions = waiting.pop()
            if isinstance(node, _Fork):
                left = node.left_of(positions)
                waiting += [(node.left, left), (node.right, positions - left)]
            else:
                counts[node] = positions
        return counts


def _exact(weights: Sequence[float]) -> list[Fraction]:
    return [Fraction(str(weight)) for weight in weights]  # so that 0.7 and 0.3 are the same as 7 and 3


class Blend:
    """The samples of some data sets, one set after the other, and their weights."""

    repeatable = True

    def __init__(self, datasets: Sequence[Any], weights: Sequence[float]) -> None:
        self.datasets = datasets
        self.weights = weights
        self._first_samples = list(accumulate(map(len, datasets), initial=0))

    def __len__(self) -> int:
        return self._first_samples[-1]

    def sample(self, index: int) -> torch.Tensor:
        number = bisect_right(self._first_samples, index) - 1
        return self.datasets[number].sample(index - self._first_samples[number])

    @cached_property
    def identities(self) -> list[str]:
        return [dataset.identity() for dataset in self.datasets]

    def identity(self) -> str:
        """Return a digest of the sources and their relative weights; scaling all weights alike doesn't change it."""
        weights = _exact(self.weights)
        rests = list(accumulate(reversed(weights)))[::-1]
        ratios = [(weight / rest).as_integer_ratio() for weight, rest in zip(weights, rests, strict=True)]
        text = f"{ratios} {self.identities}"
        return hashlib.sha256(text.encode()).hexdigest()[:16]
