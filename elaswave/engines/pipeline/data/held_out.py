"""Splits the samples of a task into those that are trained and those that are held out.

Of a text, the last samples are held out. Of other data it is a fixed random choice, which doesn't depend on the seed.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from elaswave.engines.pipeline.data.microbatch import SampleIds, permute

SPLIT_KEY = 0x5EED  # no setting changes it, so that runs with different seeds are judged by the same samples


class Subset:
    """A range of a data set's samples, with the optional members that the whole has; see `dataset.Dataset`.

    With `is_shuffled`, the range is one of a fixed permutation, as the samples may be sorted by class.
    """

    def __init__(self, whole: Any, positions: range, *, is_shuffled: bool) -> None:
        self.whole = whole
        self._positions = positions
        self._is_shuffled = is_shuffled
        self.repeatable = getattr(whole, "repeatable", False)
        if hasattr(whole, "inputs_and_targets"):
            self.inputs_and_targets = whole.inputs_and_targets
        if hasattr(whole, "batch"):
            self.batch: Callable[[Sequence[int]], tuple[Any, Any]] = self._batch
        if hasattr(whole, "work"):
            self.work: Callable[[int], float] = lambda index: whole.work(self._index_in_whole(index))

    def __len__(self) -> int:
        return len(self._positions)

    def sample(self, index: int) -> torch.Tensor:
        return self.whole.sample(self._index_in_whole(index))

    def identity(self) -> str:
        return f"{self.whole.identity()}-{self._positions.start}-{self._positions.stop}"

    def _batch(self, ids: Sequence[int]) -> tuple[Any, Any]:
        """Let the whole data set make the batch of these samples, keeping the seeds that come with their ids."""
        indices = [self._index_in_whole(index) for index in ids]
        return self.whole.batch(SampleIds(indices, ids.seed, ids.first) if isinstance(ids, SampleIds) else indices)

    def _index_in_whole(self, index: int) -> int:
        position = self._positions[index]
        return permute(position, len(self.whole), SPLIT_KEY) if self._is_shuffled else position


def hold_out(whole: Any, count: int, *, is_shuffled: bool) -> tuple[Subset, Subset]:
    """Return the samples to train on, and the `count` others."""
    first_held_out = len(whole) - count
    trained = Subset(whole, range(first_held_out), is_shuffled=is_shuffled)
    return trained, Subset(whole, range(first_held_out, len(whole)), is_shuffled=is_shuffled)
