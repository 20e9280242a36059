"""The order of an epoch: the sample indices of its batches, the same on every worker.

An epoch is listed whole when it begins, unless its sampler has no end or billions of samples. The sampler of a loader
that a framework divides finds no process group, so that it can't divide the data a second time.
"""

import itertools
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Self

import numpy as np
import torch

from elaswave.base.patches import Patch
from elaswave.config import ENDLESS
from elaswave.errors import NotElastic
from elaswave.launch.worker import arrival
from elaswave.launch.worker.status import this_worker
from elaswave.script.assigned import assigned
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.permutations import PermutedBatches, first_and_last_of, permuted_batches
from elaswave.script.data.seeds import DATA, generators_of, seed_all
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring, set_state, state_of

SAMPLER_RANK = Patch(
    name="sampler-rank",
    replaces=("torch.distributed:is_initialized",),
    reason="A sampler that sees the process group of a sharded model or an adapter would give one rank's batches.",
    tested="torch",
    switch="Only while a job with a process group reads a sampler; give it an `IterableDataset`, which has none.",
)

LISTED_MAX = 1 << 24  # indices; a sampler that tells of more, and of more than its data set has, is read in pieces
UNSIZED_MAX = 1 << 19  # indices; so is a sampler without a length that has more
PIECE_INDICES = 1 << 14  # indices that are read at a time
HIDDEN_GROUP = (
    "may divide or shuffle by rank, but the job divides its batches among the ranks",
    "let the sampler give all samples, without asking",
)


class PackedBatches:
    """Batches in two arrays: all their indices in a row, and the size of each."""

    def __init__(self, indices: np.ndarray, sizes: np.ndarray) -> None:
        self.indices = indices
        self.sizes = sizes
        self._stops = np.cumsum(sizes)

    def __len__(self) -> int:
        return len(self.sizes)

    def __getitem__(self, number: int) -> list[Any]:
        stop = self._stops[number]
        return self.indices[stop - self.sizes[number] : stop].tolist()

    @classmethod
    def of(cls, batches: list[Any]) -> Self:
        """Pack a list of batches. Indices that are no `int`, such as keys or pairs, stay the objects that they are."""
        batches = [batch if isinstance(batch, list) else [*batch] for batch in batches]
        sizes = np.fromiter(map(len, batches), np.int64, len(batches))
        return cls(_array_of([*itertools.chain.from_iterable(batches)]), sizes)

    @classmethod
    def joined(cls, pieces: Sequence[Self]) -> Self:
        indices = np.concatenate([piece.indices for piece in pieces])
        return cls(indices, np.concatenate([piece.sizes for piece in pieces]))


class Order:
    """The batches of an epoch that is listed whole."""

    def __init__(self, epoch: int, batches: PackedBatches | PermutedBatches, ends: list[Any] | None = None) -> None:
        self.epoch = epoch
        self._batches = batches
        self._ends = ends or []

    @classmethod
    def drawn(cls, loader: Any, seed: int, epoch: int, *, is_of_rank: bool = False) -> Self | LongOrder:
        """Draw an epoch's order from a loader's sampler. It is a `LongOrder` if it is too long to be listed whole."""
        reader = SamplerReader(loader, seed, epoch, is_of_rank=is_of_rank)
        if (permuted := reader.permuted()) is not None:
            return cls(epoch, permuted)
        batches = reader.read(UNSIZED_MAX if reader.length is None else PIECE_INDICES)
        if reader.is_long or not (reader.has_ended or reader.length is not None):
            return LongOrder(reader, batches)
        first, last = batches[:1], batches[-1:]
        pieces = [PackedBatches.of(batches)]
        while not reader.has_ended:
            batches = reader.read(PIECE_INDICES)
            last = batches[-1:] or last
            pieces.append(PackedBatches.of(batches))
        return cls(epoch, PackedBatches.joined(pieces), first + last)

    @classmethod
    def from_stored(cls, stored: Sequence[Any]) -> Self:
        """Rebuild an epoch's batches of sample indices from the stored epoch, batch sizes and flat indices."""
        epoch, sizes, indices = stored
        indices = indices.numpy() if isinstance(indices, torch.Tensor) else _array_of(indices)
        batches = PackedBatches(indices, np.asarray(sizes, np.int64))
        return cls(epoch, batches, [batches[0], batches[len(batches) - 1]] if len(batches) else None)

    def stored(self) -> list[Any] | None:
        """Return the epoch's sample indices for a checkpoint; None if they can be recomputed from the seed."""
        batches = self._batches
        if not isinstance(batches, PackedBatches):
            return None
        indices = batches.indices.tolist() if batches.indices.dtype == object else torch.from_numpy(batches.indices)
        return [self.epoch, torch.from_numpy(batches.sizes), indices]

    def first_and_last(self) -> list[Any]:
        """Return two batches that tell this order from others, as the sampler has given them."""
        return first_and_last_of(self._batches) if isinstance(self._batches, PermutedBatches) else self._ends

    def size(self, needed: range) -> int:
        """Return the number of batches in the epoch.

        It is exact at least if the epoch ends with the `needed` batches. Earlier ones may be forgotten.
        """
        return len(self._batches)

    def get(self, number: int) -> Any | None:
        """Return the sample indices of a batch; None beyond the end of the epoch."""
        return self._batches[number] if number < len(self._batches) else None


class LongOrder(Order):
    """An epoch of which only the batches around the present step are in memory."""

    def __init__(self, reader: SamplerReader, first_batches: list[Any]) -> None:
        """Hold a sliding window of an epoch's batches of indices, for a sampler that is endless or too long to list."""
        super().__init__(reader.epoch, PackedBatches.of([]), first_batches[:1] + first_batches[-1:])
        self._reader = reader
        self._window = deque(first_batches)
        self._start = 0  # number of the window's first batch

    def stored(self) -> None:
        return None

    def size(self, needed: range) -> int:
        """Return the epoch's number of batches if its end has been read, or else an estimate beyond `needed`."""
        self._read_up_to(needed.stop, forget_before=needed.start)
        if self._reader.has_ended:
            return self._start + len(self._window)
        # The end is not in sight, so the estimate must lie beyond the needed batches.
        return max(self._reader.length or ENDLESS * max(1, len(needed)), needed.stop + 1)

    def get(self, number: int) -> Any | None:
        """Return a batch's sample indices, or None after the epoch's end. Going back reads the sampler again."""
        if number < self._start:  # the script has gone back to an earlier step
            self._reader = self._reader.restarted()
            self._window = deque()
            self._start = 0
        self._read_up_to(number)
        return self._window[number - self._start] if number < self._start + len(self._window) else None

    def _read_up_to(self, number: int, forget_before: int = 0) -> None:
        """Read the sampler until batch `number` is in memory or the epoch ends; drop those before `forget_before`."""
        while True:
            while self._window and self._start < forget_before:
                self._window.popleft()
                self._start += 1
            if self._reader.has_ended or number < self._start + len(self._window):
                return
            self._window.extend(self._reader.read(PIECE_INDICES))


class SamplerReader:
    """Reads a loader's batch sampler in pieces. Random numbers used between two pieces don't affect its order.

    Attributes:
        length: the number of batches that the sampler tells.
        restarted: returns a new reader, at the start of the same epoch.
    """

    def __init__(self, loader: Any, seed: int, epoch: int, *, is_of_rank: bool = False) -> None:
        """Seed all generators that the sampler may use by the epoch, call its `set_epoch`, and ask for its length.

        So every worker reads the same order. The sampler of a loader that `is_of_rank` sees the process group, and gets
        its epoch from the framework or the script.
        """
        self.restarted: Callable[[], SamplerReader] = partial(SamplerReader, loader, seed, epoch, is_of_rank=is_of_rank)
        self._place: Callable[[], AbstractContextManager[None]] = nullcontext if is_of_rank else _without_ranks
        self._loader = loader
        self.epoch = epoch
        batch_sampler = getattr(
            loader.batch_sampler, "whole_batches", loader.batch_sampler
        )  # an adapter may split these
        given = loader.sampler, batch_sampler
        inner = [getattr(sampler, "sampler", None) for sampler in given]  # a batch sampler may contain a sampler
        samplers = [sampler for sampler in (*given, *inner) if sampler is not None]
        attribute_generators = [*generators_of([loader, *samplers])]
        other_generators = OwnGenerators()
        other_generators.find({"sampler": batch_sampler}, attribute_generators)
        self._generators = [*GLOBAL_GENERATORS, *attribute_generators, *other_generators.keys]
        seed_all(seed, DATA, epoch, script_generators=attribute_generators)
        with other_generators.seeded(seed, DATA, epoch), self._place():
            for sampler in samplers:
                if hasattr(sampler, "set_epoch") and not is_of_rank:
                    sampler.set_epoch(epoch)
            self._states = [*map(state_of, self._generators)]
        with restoring(self._generators), self._place():  # a sampler may draw to tell its length
            self.length = length_of(loader.batch_sampler)
        self._batches = _iterated_late(loader.batch_sampler)
        self.has_ended = False

    @property
    def is_long(self) -> bool:
        """Whether the sampler tells of too many indices to be listed whole; see `LISTED_MAX`."""
        batch_size = getattr(self._loader.batch_sampler, "batch_size", None)
        indices = (self.length or 0) * (batch_size if isinstance(batch_size, int) else 1)
        return indices > max(LISTED_MAX, 2 * (length_of(self._loader.dataset) or 0))

    def permuted(self) -> PermutedBatches | None:
        """Return all batches if they can be computed without reading the sampler; otherwise None."""
        with self._sampler_rng_states():
            return permuted_batches(self._loader.batch_sampler)

    def read(self, indices: int) -> list[Any]:
        """Read and return the next batches, until they have so many indices or the sampler ends."""
        batches = list[Any]()
        count = 0
        with self._sampler_rng_states():
            for batch in self._batches:
                batches.append(batch)
                count += length_of(batch) or 1
                if count >= indices:
                    break
            else:
                self.has_ended = True
            self._states = [*map(state_of, self._generators)]
        return batches

    @contextmanager
    def _sampler_rng_states(self) -> Generator[None]:
        """Give the generators the states that the sampler has left them in, and restore the present ones afterwards."""
        with restoring(self._generators), self._place():
            for generator, state in zip(self._generators, self._states, strict=True):
                set_state(generator, state)
            yield


@contextmanager
def _without_ranks() -> Generator[None]:
    """Hide the process group from this thread within the context, as the job distributes the batches."""
    if not _may_show_ranks():
        yield
        return
    SAMPLER_RANK.check()
    is_initialized = torch.distributed.is_initialized
    reader = threading.current_thread()

    def is_initialized_for_others() -> bool:
        if threading.current_thread() is not reader:
            return is_initialized()
        # A run that has trained in this order goes on in it.
        if this_worker.is_unedited and not this_worker.has_earlier_work and arrival.initial_workers() > 1:
            raise NotElastic("a sampler", "asks for the process group", *HIDDEN_GROUP)
        return False

    with assigned(torch.distributed, is_initialized=is_initialized_for_others):
        yield


def _may_show_ranks() -> bool:
    """Return whether a sampler might see a process group.

    An adapter answers scripts in torch's place, although there is none.
    """
    if not torch.distributed.is_available():
        return False
    torch_is_initialized = torch.distributed.distributed_c10d.is_initialized
    return torch_is_initialized() or torch.distributed.is_initialized is not torch_is_initialized


def _array_of(indices: list[Any]) -> np.ndarray:
    """Pack a sampler's indices into an int64 array, or into an object array if they aren't all 64-bit integers."""
    with suppress(OverflowError):
        if set(map(type, indices)) <= {int}:
            return np.array(indices, np.int64)
    return np.fromiter(indices, object, len(indices))


def _iterated_late(batches: Iterable[Any]) -> Iterator[Any]:
    """Yield the batches, but call their `__iter__` only when the first is needed: many samplers draw there already."""
    yield from batches


def length_of(thing: Any) -> int | None:
    """Return the length of a sampler or other iterable, or None if it has none."""
    try:
        return len(thing) if isinstance(thing, Sized) else None
    except TypeError, NotImplementedError:  # a batch sampler has `__len__`, whatever its sampler has
        return None
    except OverflowError:
        return 1 << 62  # the length is too large for `len`, so any huge number serves
