"""What frameworks do with an epoch when they train on several processes.

Each process takes one batch at a time. The batches that all take together are a *round*, and a step accumulates the
gradients of some rounds.
"""

import copy
import math
from collections.abc import Generator, Iterator, Sized
from contextlib import contextmanager
from functools import partial
from typing import Any

from accelerate.data_loader import BatchSamplerShard, IterableDatasetShard, get_sampler, prepare_data_loader
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
)

from elaswave.errors import ConfigError, NotElastic
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring


def refuse_split_by_node(loader: Any) -> None:
    """Raise NotElastic if `split_dataset_by_node` has divided the loader's data set among several processes."""
    if getattr(getattr(loader.dataset, "_distributed", None), "world_size", 1) > 1:
        reason = "gives each process other samples"
        remedy = "leave it out, as elaswave shares out the batches"
        raise NotElastic("DataLoader.dataset", "split_dataset_by_node", reason, remedy)


@contextmanager
def keeping_order(loader: Any) -> Generator[None]:
    """Undo Accelerate's seeding of a loader's sampler in this context, as the job seeds the sampler itself."""
    sampler: Any = get_sampler(loader)
    has_no_generator = getattr(sampler, "generator", ...) is None
    with restoring(GLOBAL_GENERATORS):
        yield
    if has_no_generator:
        sampler.generator = None


def streams_of_ranks(loader: Any, ranks: int) -> list[Any]:
    """Return the shards of a stream that Accelerate gives to each rank if it doesn't dispatch batches.

    The list is empty if all ranks read all data, and take turns in it.
    """
    if ranks == 1 or not (isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset)):
        return []
    prepare = partial(prepare_data_loader, loader, num_processes=ranks, dispatch_batches=False)
    streams = [prepare(process_index=rank).dataset for rank in range(ranks)]
    return [] if isinstance(streams[0], IterableDatasetShard) else streams


def _drops_last(loader: Any) -> bool:
    """Return whether the loader has torch's own `BatchSampler` with `drop_last`, and a known length.

    Other batch samplers may have a random number of batches in each epoch.
    """
    batch_sampler = loader.batch_sampler
    if isinstance(loader.dataset, IterableDataset) or type(batch_sampler) is not BatchSampler:
        return False
    return batch_sampler.drop_last and isinstance(batch_sampler.sampler, Sized)


def limit_by_batches(loader: Any, workers: int) -> int | None:
    """Return an epoch's number of batches if Accelerate's batch sharding drops some; otherwise None."""
    if not _drops_last(loader):
        return None
    return _limit(loader, len(BatchSamplerShard(loader.batch_sampler, workers)), workers)


def limit_by_samples(loader: Any, workers: int) -> int | None:
    """Return an epoch's number of batches if `drop_last` with a `DistributedSampler` drops some; otherwise None.

    That sampler distributes samples, not batches.
    """
    if not _drops_last(loader):
        return None
    samples_per_worker = math.ceil(len(loader.batch_sampler.sampler) / workers)
    return _limit(loader, samples_per_worker // loader.batch_sampler.batch_size, workers)


def _limit(loader: Any, rounds: int, workers: int) -> int | None:
    """Return the number of batches in `rounds` rounds of one batch per worker; None if that drops no batch.

    Raises ConfigError if there is no round at all.
    """
    if rounds * workers >= len(loader.batch_sampler):
        return None
    if not rounds:
        why = f"leaves nothing to train, as the data doesn't fill a batch on each of {workers} workers"
        raise ConfigError("drop_last", True, why)
    return rounds * workers


class DealtSamples(Sampler[int]):
    """A sequential sampler whose successive batches are those that a `DistributedSampler` gives to successive ranks.

    Each round has the same samples as before. A last one that isn't full stays as it is, as no sample is repeated.
    """

    def __init__(self, size: int, batch_size: int, ranks: int) -> None:
        self._size = size
        self._round_size = batch_size * ranks
        self._ranks = ranks

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[int]:
        """Yield the indices so that successive batches are those of successive ranks under a `DistributedSampler`."""
        in_full_rounds = self._size - self._size % self._round_size
        for start in range(0, in_full_rounds, self._round_size):
            for rank in range(self._ranks):
                yield from range(start + rank, start + self._round_size, self._ranks)
        yield from range(in_full_rounds, self._size)


def dealt_by_samples(loader: Any, workers: int) -> DataLoader | None:
    """Return a loader with the batches that a `DistributedSampler` would give the ranks, in turn.

    Returns None if the batches can stay as they are: in a random order, any samples may come to a rank.
    """
    is_plain = type(loader.sampler) is SequentialSampler and type(loader.batch_sampler) is BatchSampler
    if workers == 1 or not is_plain or (loader.batch_size or 1) == 1:
        return None
    sampler = DealtSamples(len(loader.sampler), loader.batch_size, workers)
    return DataLoader(loader.dataset, loader.batch_size, sampler=sampler, drop_last=loader.drop_last)


def accelerate_sets_epoch(loader: Any, workers: int, *, is_seedable: bool = False) -> bool:
    """Return whether Accelerate calls the data set's `set_epoch`.

    It doesn't if a sampler within a wrapped batch sampler has that method. With `is_seedable`, Accelerate replaces a
    random sampler by one of its own, which has it.
    """
    if is_seedable and workers > 1 and isinstance(loader.sampler, RandomSampler):
        return False
    batch_sampler = loader.batch_sampler
    wrapped = batch_sampler if workers > 1 else getattr(batch_sampler, "batch_sampler", None)
    return not hasattr(getattr(wrapped, "sampler", None), "set_epoch")


def sampler_of_rank(own: DistributedSampler, rank: int, workers: int) -> DistributedSampler:
    """Return the `DistributedSampler` that the script creates on another rank, given this rank's `own`."""
    sampler = copy.copy(own)
    if own.num_replicas != workers:  # otherwise it keeps its length, which a subclass may have set
        DistributedSampler.__init__(sampler, own.dataset, workers, rank, own.shuffle, own.seed, own.drop_last)
    vars(sampler).update(rank=rank, epoch=own.epoch)
    return sampler


def rounds_in(batches: int, workers: int) -> int:
    """Return how many rounds, of one batch per worker, these batches make; the last round may be incomplete."""
    return math.ceil(batches / workers)
