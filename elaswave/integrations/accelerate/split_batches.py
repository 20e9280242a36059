"""Accelerate's `split_batches`: a loader whose batches are the ranks' parts of the script's batches, in turn.

A scheduler steps once for each update.
"""

import copy
import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, pairwise, tee, zip_longest
from typing import Any

from accelerate.data_loader import BatchSamplerShard
from accelerate.utils import find_batch_size, slice_tensors
from torch.utils.data import DataLoader, IterableDataset, Sampler

from elaswave.script.data.streams import NO_BATCH


def in_parts(loader: DataLoader, ranks: int, *, is_dispatched: bool) -> DataLoader:
    """Return a loader that yields each rank's part of every batch. No sample is repeated to fill the last one."""
    if isinstance(loader.dataset, IterableDataset):
        return SplitStream(loader, ranks, is_dispatched=is_dispatched)
    sampler = SplitSampler(loader, ranks)
    split = copy.copy(loader)
    vars(split).update(batch_sampler=sampler, batch_size=sampler.batch_size, _iterator=None)
    return split


class SplitSampler(Sampler[Any]):
    """The batches of the `BatchSamplerShard` of each rank, from one pass over the script's batch sampler."""

    def __init__(self, loader: Any, ranks: int) -> None:
        """Wrap the loader's batch sampler to split each batch among `ranks` processes, as `split_batches` does."""
        self.whole_batches = loader.batch_sampler
        self.batch_size = self.whole_batches.batch_size // ranks
        self._dataset = loader.dataset
        self._ranks = ranks

    @property
    def sampler(self) -> Any:
        return self.whole_batches.sampler

    def __len__(self) -> int:
        samples = getattr(self, "sampler", self._dataset)
        return _count_parts(len(self.whole_batches), len(samples), self.batch_size, self._ranks)

    def __iter__(self) -> Iterator[Any]:
        """Yield each rank's part of the first batch, then of the second, and so on."""
        shards = [
            BatchSamplerShard(_Pass(self.whole_batches, batches), self._ranks, rank, True, even_batches=False)  # type: ignore[arg-type]
            for rank, batches in enumerate(tee(self.whole_batches, self._ranks))
        ]
        return (part for parts in zip_longest(*shards) for part in parts if part is not None)


class _Pass:
    """One pass over a batch sampler, with the attributes that Accelerate reads of that."""

    def __init__(self, batch_sampler: Any, batches: Iterator[Any]) -> None:
        self.batch_size = batch_sampler.batch_size
        self.drop_last = getattr(batch_sampler, "drop_last", False)
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return self._batches


class SplitStream(DataLoader):
    """A loader of the ranks' parts of a stream's batches, split after collation if `is_dispatched`, else before."""

    def __init__(self, loader: Any, ranks: int, *, is_dispatched: bool) -> None:
        """Copy an iterable data set's loader to split each batch among `ranks` processes, as `split_batches` does."""
        vars(self).update(vars(loader), _iterator=None)
        self.ranks = ranks
        self.is_dispatched = is_dispatched
        self.part_size = max(1, loader.batch_size // ranks)
        if not is_dispatched:
            self.collate_fn = partial(_collate_parts, loader.collate_fn, self.part_size)

    def __len__(self) -> int:
        """Return the number of per-rank parts in all batches; a short last batch may have fewer parts than ranks."""
        dataset: Any = self.dataset
        rounds = super().__len__()
        last_rows = len(dataset) - (rounds - 1) * self.part_size * self.ranks
        if self.is_dispatched and last_rows > 0 and not self.drop_last:
            return (rounds - 1) * self.ranks + math.ceil(last_rows / math.ceil(last_rows / self.ranks))
        return _count_parts(rounds, len(dataset), self.part_size, self.ranks)

    def __iter__(self) -> Any:
        batches = super().__iter__()
        return self._cut(batches) if self.is_dispatched else chain.from_iterable(batches)

    def _cut(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yield equal parts of each batch. Like Accelerate, this keeps the rows that are left over only in the last."""
        for batch, following in pairwise(chain(batches, [NO_BATCH])):
            rows = find_batch_size(batch)
            keeps_all = following is NO_BATCH and not self.drop_last
            size = math.ceil(rows / self.ranks) if keeps_all else rows // self.ranks
            for start in range(0, min(rows, size * self.ranks), size or 1):
                yield slice_tensors(batch, slice(start, start + size))


def _collate_parts(collate: Callable[[Any], Any], size: int, samples: list[Any]) -> list[Any]:
    return [collate(samples[start : start + size]) for start in range(0, len(samples), size)]


def _count_parts(batches: int, samples: int, size: int, ranks: int) -> int:
    """Return how many parts of `size` samples the `batches` have: one per rank, but fewer in a short last batch."""
    parts = math.ceil(samples / size)
    return parts if math.ceil(parts / ranks) == batches else batches * ranks
