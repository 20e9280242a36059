"""The batches that Accelerate gives each rank in a Trainer's evaluation, round by round."""

import copy
import math
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence, Sized
from contextlib import ExitStack, closing
from functools import cache, partial
from itertools import chain, cycle, islice, pairwise, zip_longest
from typing import Any, NamedTuple

from accelerate.data_loader import BatchSamplerShard
from accelerate.state import GradientState
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from elaswave.errors import NotElastic
from elaswave.integrations.interface import data_parallel, launched
from elaswave.integrations.interface.evaluation.rounds import Rounds
from elaswave.integrations.interface.launched import loading_as_rank, rank_loading, world
from elaswave.integrations.interface.own_loaders import has_own_iteration, mark_generators, unread_copy
from elaswave.integrations.trainer.attributes import mark_attributes
from elaswave.integrations.trainer.loaders import checked_whole_of, is_prepared, whole_of
from elaswave.script.data.streams import NO_BATCH

NO_REMAINDER = -1  # Accelerate's value for a last round without padding
LOADER_OPTIONS = (
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
)
UNDIVIDED = (
    "gives every rank all of its batches here, so predictions are repeated; under torchrun each gets a part",
    "give it a batch size",
)


class RoundData(NamedTuple):
    """The data of one round of an evaluation.

    Attributes:
        batch_of: returns a rank's batch, as a new copy each time.
        remainder: the number of samples that count, if this is the last round.
    """

    batch_of: Callable[[int], Any]
    remainder: int = NO_REMAINDER
    is_last: bool = False


class RoundLoader:
    """The loader that the Trainer's evaluation loop iterates over, which yields one batch of each round.

    It has the attributes of the Trainer's own loader.

    Args:
        dispatches: whether the main process would read a stream for all processes.
        shows_rank_0: whether the loop gets the batches of rank 0, in place of those of this worker's own rank.

    Attributes:
        batch_of: returns a rank's batch of the present round; see `RoundData`.
        end_of_dataloader: whether the present round is the last. By this and `remainder`, `gather_for_metrics` drops
            the samples that fill the last round.
    """

    def __init__(self, given: Any, rounds: Rounds, *, dispatches: bool, shows_rank_0: bool) -> None:
        """Unwrap the Trainer's evaluation loader, advance its epoch, and draw the sample indices of every rank."""
        self._given = given
        given = checked_whole_of(given)
        self._is_prepared = is_prepared(given)
        self._loader = given.base_dataloader if self._is_prepared else given
        self._rounds = rounds
        self._dispatches = dispatches
        self._shows_rank_0 = shows_rank_0
        self.batch_of: Any = None
        self.end_of_dataloader = False
        self.remainder = NO_REMAINDER
        if self._is_prepared:
            given.set_epoch(given.iteration)
            given.iteration += 1
        with world.alone():
            self._indices = indices_by_rank(self._loader, rounds.ranks, is_prepared=self._is_prepared)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_given"), name)

    def __len__(self) -> int:
        """Return the number of batches that each rank evaluates."""
        if self._indices is not None:
            return len(self._indices[0])
        rounds = len(self._loader) / (self._rounds.ranks if self._is_divided_stream else 1)
        return math.floor(rounds) if getattr(self._loader, "drop_last", False) else math.ceil(rounds)

    @property
    def identity(self) -> int:
        """A number that is equal on workers that read the same batches.

        For a stream it is the seed, as the global generators may shuffle the stream.
        """
        return self._rounds.seed if self._indices is None else zlib.crc32(repr(self._indices).encode())

    @property
    def _is_divided_stream(self) -> bool:
        return self._is_prepared and self._loader.batch_size is not None and self._rounds.ranks > 1

    @property
    def _shown_rank(self) -> int:
        return 0 if self._shows_rank_0 else self._rounds.own_rank

    def __iter__(self) -> Iterator[Any]:
        """Yield one batch of each round, and meanwhile be Accelerate's active loader, for `gather_for_metrics`."""
        data = _with_last_marked(self._of_stream()) if self._indices is None else self._of_indices(self._indices)
        state = GradientState()
        state._add_dataloader(self)
        try:
            with closing(data) as rounds:
                for round_data in rounds:
                    self.remainder = round_data.remainder
                    shown = round_data.batch_of(self._shown_rank)
                    self.batch_of, _, self.end_of_dataloader = round_data
                    yield shown
        finally:
            state._remove_dataloader(self)
            if self._is_prepared:
                vars(self._given).update(end_of_dataloader=self.end_of_dataloader, remainder=self.remainder)

    def _of_indices(self, by_rank: Sequence[Sequence[Any]]) -> Generator[RoundData]:
        """Yield one batch for every rank at a time from a map-style data set, given each rank's sample indices."""
        if not by_rank[0]:
            return
        loader = self._loader
        ranks = self._rounds.ranks
        batches = [*chain.from_iterable(zip(*by_rank, strict=True))]
        if loader.batch_sampler is None:  # the data set is given each list of indices as a whole
            collate = partial(_collate_only, loader.collate_fn)
            flat = _loader_like(loader, batch_sampler=[[batch] for batch in batches], collate_fn=collate)
        else:
            flat = _loader_like(loader, batch_sampler=batches, collate_fn=loader.collate_fn)
        batch_sampler = _batch_sampler_of(loader)
        size = getattr(batch_sampler, "batch_size", 0)
        has_padding = self._is_prepared and size and not getattr(batch_sampler, "drop_last", False)
        remainder = len(loader.dataset) % (size * ranks) if has_padding else NO_REMAINDER

        def needed_ranks() -> list[int]:
            return sorted({self._shown_rank, *self._rounds.own_ranks})

        def batch_of(load: Callable[[int], Any], first: int, rank: int) -> Any:
            for earlier in (other for other in needed_ranks() if other < rank):  # they are prefetched in this order
                load(first + earlier)
            return copy.deepcopy(load(first + rank))

        with self._rounds.loading(flat, needed_ranks) as load:
            for first in range(0, len(batches), ranks):
                yield RoundData(partial(batch_of, cache(load), first), remainder, first + ranks == len(batches))

    def _of_rank_loaders(self) -> Iterator[RoundData]:
        """Yield one batch for every rank at a time, from copies of a custom loader with each rank's sampler.

        Each worker reads the data of all ranks.
        """
        ranks = self._rounds.ranks
        loaders = (_loader_of_rank(self._loader, rank, ranks) for rank in range(ranks))
        by_rank = [
            rank_loading.load_as_rank(loader, rank * world.job_size // ranks) for rank, loader in enumerate(loaders)
        ]
        for batches in zip(*by_rank, strict=True):
            yield RoundData(lambda rank, batches=batches: copy.deepcopy(batches[rank]))

    def _of_stream(self) -> Iterator[RoundData]:
        """Yield one batch for every rank at a time from iterable data, divided as Accelerate would.

        Every worker reads the whole stream.
        """
        loader = self._loader
        ranks = self._rounds.ranks
        if not self._is_prepared and _has_distributed_sampler(loader):
            yield from self._of_rank_loaders()
            return
        if not self._is_divided_stream:
            if self._is_prepared and ranks > 1:
                raise NotElastic("an evaluation loader", "batch_size=None", *UNDIVIDED)
            for batch in loader:
                yield RoundData(lambda _, batch=batch: copy.deepcopy(batch))
            return
        streams = [loader.dataset]
        is_by_shards = not self._dispatches and _has_shards_for(loader.dataset, ranks)
        if is_by_shards:
            streams = [loader.dataset.shard(num_shards=ranks, index=rank) for rank in range(ranks)]
        loaders = [_loader_like(loader, stream, batch_size=loader.batch_size, collate_fn=list) for stream in streams]
        if launched.unedited_script and (self._dispatches or is_by_shards):
            loaders = [
                rank_loading.load_as_rank(part, rank * world.job_size // ranks) for rank, part in enumerate(loaders)
            ]
        samples = chain.from_iterable(chain.from_iterable(zip_longest(*loaders, fillvalue=())))
        fills_batches = not (self._dispatches or is_by_shards)
        for parts, count in rounds_of_samples(samples, loader.batch_size, ranks, fills_batches=fills_batches):
            is_short = count < loader.batch_size * ranks
            if not (is_short and loader.drop_last):
                has_padding = is_short and (isinstance(loader.dataset, Sized) if fills_batches else not is_by_shards)
                has_padding |= is_by_shards and count % ranks > 0  # ranks with unequal numbers of samples
                yield RoundData(partial(_collated, loader, parts), count if has_padding else NO_REMAINDER)


def mark_order(given: Any) -> Callable[[], None]:
    """Snapshot the epoch and the samplers of an evaluation's loader, and return a function that restores them.

    A sampler with its own generator, as GRPO's, would draw another order for a repeated evaluation.
    """
    whole = whole_of(given)
    loader = whole.base_dataloader if is_prepared(whole) else whole
    samplers = [getattr(loader, name, None) for name in ("sampler", "batch_sampler")]
    samplers += [getattr(sampler, "sampler", None) for sampler in samplers]
    holders = [holder for holder in (whole, loader, *samplers) if hasattr(holder, "__dict__")]
    undo = ExitStack()
    undo.callback(mark_attributes(*holders))
    undo.callback(mark_generators(holders))
    return undo.close


def _has_distributed_sampler(loader: Any) -> bool:
    is_of_torch = issubclass(type(loader), DataLoader)
    return is_of_torch and isinstance(loader.sampler, DistributedSampler) and loader.batch_size is not None


def _loader_of_rank(own_loader: Any, rank: int, ranks: int) -> DataLoader:
    """Return a copy of a loader whose `DistributedSampler` is that of another rank."""
    sampler = data_parallel.sampler_of_rank(own_loader.sampler, rank, ranks)
    loader = unread_copy(own_loader)
    vars(loader).update(
        sampler=sampler, batch_sampler=BatchSampler(sampler, own_loader.batch_size, own_loader.drop_last)
    )
    return loader


def _with_last_marked(rounds: Iterator[RoundData]) -> Generator[RoundData]:
    """Yield the rounds with `is_last` set on the last one, for which this reads one round ahead."""
    for round_data, following in pairwise(chain[Any](rounds, [NO_BATCH])):
        yield round_data._replace(is_last=following is NO_BATCH)


def rounds_of_samples(
    samples: Iterable[Any], batch_size: int, ranks: int, *, fills_batches: bool
) -> Iterator[tuple[list[list[Any]], int]]:
    """Cut a stream into rounds of one batch per rank; yield the ranks' samples, and how many of them aren't padding.

    The last round is filled up by repeating the stream's first samples. With `fills_batches` its batches are full, as
    with `IterableDatasetShard`; otherwise they are only of equal size.
    """
    samples = iter(samples)
    first = None
    while taken := [*islice(samples, batch_size * ranks)]:
        first = first or taken
        size = batch_size if fills_batches else math.ceil(len(taken) / ranks)
        filled = [*islice(chain(taken, cycle(first)), size * ranks)]
        yield [filled[start : start + size] for start in range(0, len(filled), size)], len(taken)


def _collated(loader: DataLoader, parts: Sequence[list[Any]], rank: int) -> Any:
    with loading_as_rank(rank, world.job_size // len(parts)):
        return loader.collate_fn(copy.deepcopy(parts[rank]))


def _has_shards_for(stream: Any, ranks: int) -> bool:
    """Return whether this is a stream of `datasets` with enough files for Accelerate to divide it by them."""
    return any(kind.__module__.startswith("datasets.") for kind in type(stream).__mro__) and stream.n_shards >= ranks


def _batch_sampler_of(loader: DataLoader) -> Any:
    return loader.sampler if isinstance(loader.sampler, BatchSampler) else loader.batch_sampler


class _Drawn(list[Any]):
    """One draw of a batch sampler's batches, with its `batch_size` and `drop_last`; the next draw may differ."""

    def __init__(self, batch_sampler: Any) -> None:
        super().__init__(map(list, batch_sampler))
        self.batch_size = getattr(batch_sampler, "batch_size", None)
        self.drop_last = getattr(batch_sampler, "drop_last", False)

    def __iter__(self) -> Iterator[Any]:
        return map(list, super().__iter__())  # copies, as Accelerate extends the last batch in place


def indices_by_rank(loader: Any, ranks: int, *, is_prepared: bool) -> list[list[Any]] | None:
    """Return each rank's batches of sample indices; None if they don't tell the loader's batches."""
    if has_own_iteration(loader) or isinstance(loader.dataset, IterableDataset):
        return None
    if (batch_sampler := _batch_sampler_of(loader)) is None:
        return None
    if not is_prepared and isinstance(loader.sampler, DistributedSampler):
        samplers = [data_parallel.sampler_of_rank(loader.sampler, rank, ranks) for rank in range(ranks)]
        return [[*BatchSampler(sampler, batch_sampler.batch_size, batch_sampler.drop_last)] for sampler in samplers]
    drawn: Any = _Drawn(batch_sampler)
    if not is_prepared or ranks == 1:
        return [[*drawn]] * ranks
    return [[*iter(BatchSamplerShard(drawn, ranks, rank))] for rank in range(ranks)]


def _collate_only(convert: Callable[[Any], Any], samples: Sequence[Any]) -> Any:
    """Collate a batch that the data set has returned as one sample."""
    return convert(samples[0])


def _loader_like(loader: DataLoader, dataset: Any = None, **options: Any) -> DataLoader:
    options |= {name: getattr(loader, name) for name in LOADER_OPTIONS}
    return DataLoader(loader.dataset if dataset is None else dataset, **options)
