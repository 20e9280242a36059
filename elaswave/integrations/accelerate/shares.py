"""A rank's part of an evaluation, from Accelerate's own loader, so that `gather_for_metrics` can drop the padding."""

import copy
import hashlib
import math
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import count, islice
from types import SimpleNamespace
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher, prepare_data_loader
from accelerate.utils import slice_tensors
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

from elaswave.integrations.interface.launched import rank_loading, world
from elaswave.script.data.streams import NO_BATCH
from elaswave.state import states


class RankShare:
    """A rank's share of an evaluation, from a loader that Accelerate has prepared for that rank."""

    def __init__(self, config: Any, loader: DataLoader, rank: int, ranks: int) -> None:
        """Let Accelerate shard an evaluation loader for process `rank` of `ranks`."""
        self._generator = torch.Generator()
        self._rank = rank
        self._is_stream = isinstance(loader.dataset, IterableDataset)
        self.loader: Any = prepare_data_loader(
            self._with_common_order(loader),
            num_processes=ranks,
            process_index=rank,
            split_batches=config.split_batches,
            dispatch_batches=False,
            even_batches=config.even_batches,
        )

    def _with_common_order(self, loader: DataLoader) -> DataLoader:
        """Return the loader, with a random sampler that draws the same order on all ranks if it has no generator.

        Accelerate would give the script's sampler a generator, and broadcast its state before each loop.
        """
        if type(loader.sampler) is not RandomSampler or loader.sampler.generator is not None:
            return loader
        sampler = copy.copy(loader.sampler)
        sampler.generator = self._generator
        batch_sampler = copy.copy(loader.batch_sampler)
        if isinstance(batch_sampler, BatchSampler):
            batch_sampler.sampler = sampler
        seeded = copy.copy(loader)
        vars(seeded).update(sampler=sampler, batch_sampler=batch_sampler)
        return seeded

    def __len__(self) -> int:
        return len(self.loader)

    def batches(self, epoch: int) -> Iterator[Any]:
        """Yield this rank's batches; `epoch` seeds their order, so that all ranks shuffle alike."""
        loader = self.loader
        self._generator.manual_seed(epoch)
        loader.iteration = epoch
        try:
            yield from rank_loading.load_as_rank(loader, self._rank) if self._is_stream else loader
        finally:
            _end(loader)


class DispatchedShare:
    """A rank's share of a stream that Accelerate would read on rank 0, cutting each round into equal parts.

    Here every rank reads it, so that a replacement needs no log of the batches. Only a round that differs between the
    ranks, as in a stream that draws its order, comes from rank 0.
    """

    def __init__(self, config: Any, loader: DataLoader, rank: int, ranks: int) -> None:
        """Emulate Accelerate's `dispatch_batches` for process `rank` of `ranks`, with its own copy of the loader."""
        self._loader = copy.copy(loader)
        vars(self._loader)["_iterator"] = None  # persistent loader processes would keep their old rank
        self._rank = rank
        self._ranks = ranks
        self._splits_batches = config.split_batches
        self._batches_per_round = 1 if config.split_batches else ranks
        self.loader = self._dispatcher_of(RoundQueue(()))

    def __len__(self) -> int:
        rounds = len(self._loader) / self._batches_per_round
        return math.floor(rounds) if self._loader.drop_last else math.ceil(rounds)

    def batches(self, epoch: int) -> Iterator[Any]:
        """Yield this rank's slice of each global batch of the stream, cut out by Accelerate's own dispatcher."""
        dataset: Any = self._loader.dataset
        if hasattr(dataset, "set_epoch"):
            dataset.set_epoch(epoch)
        stream = rank_loading.load_as_rank(self._loader, 0)
        queue = RoundQueue(self._next_round(stream))
        dispatcher = self.loader = self._dispatcher_of(queue)
        parts = iter(dispatcher)
        try:
            while True:
                queue.batches += self._next_round(stream)  # the dispatcher reads one round ahead
                with world.alone():
                    part = next(parts, NO_BATCH)
                if part is NO_BATCH:
                    return
                yield part
        finally:
            _end(dispatcher)

    def _next_round(self, stream: Iterator[Any]) -> list[Any]:
        """Read the stream's next batches, enough for one on every rank. If the ranks' reads differ, take rank 0's."""
        batches = [*islice(stream, self._batches_per_round)]
        plain = [dict(batch) if isinstance(batch, Mapping) else batch for batch in batches]
        digest = hashlib.sha256((states.as_text(plain, sys.maxsize) or "").encode()).hexdigest()
        if len({*world.collectives.gather("a stream's round", digest)}) == 1:
            return batches
        return world.collectives.broadcast("a stream's round", plain, 0)

    def _dispatcher_of(self, queue: RoundQueue) -> Any:
        """Return Accelerate's dispatcher over the queue, set up to cut out this rank's rows without collectives."""

        def own_rows(batch: Any, rows: slice, **_: Any) -> Any:
            """Slice this rank's samples out of a concatenated batch, in place of the dispatcher's `slice_fn`."""
            # The dispatcher's first call takes the rows with which it pads the last round.
            is_filling = next(calls) == 0 and not self._loader.drop_last
            start = 0 if is_filling else self._rank * rows.stop
            return slice_tensors(batch, slice(start, start + rows.stop))

        calls = count()
        options: Any = {
            "batch_size": None,
            "collate_fn": lambda batch: batch,
            "generator": torch.Generator(),
            "split_batches": self._splits_batches,
        }
        dispatcher: Any = DataLoaderDispatcher(queue, _drop_last=self._loader.drop_last, slice_fn=own_rows, **options)
        dispatcher.state = SimpleNamespace(process_index=0, num_processes=self._ranks, device=torch.device("cpu"))
        return dispatcher


class RoundQueue(IterableDataset):
    """The batches that `DispatchedShare` has read so far, as a data set for Accelerate's dispatcher."""

    def __init__(self, batches: Iterable[Any]) -> None:
        self.batches = deque(batches)

    def __iter__(self) -> Iterator[Any]:
        while self.batches:
            yield self.batches.popleft()


def _end(loader: Any) -> None:
    """Take a loader off Accelerate's list of active loaders, on which it stays if the script leaves its loop early."""
    if loader.gradient_state.initialized and loader in loader.gradient_state.dataloader_references:
        loader.end()  # the script has left its loop
