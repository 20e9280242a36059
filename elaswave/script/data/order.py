"""The order of an epoch: the sample indices of its batches, the same on every worker.

An epoch is listed whole when it begins, so what the script changes in its sampler counts from the next one on. That of
a sampler without end, or with billions of samples, is read piece by piece.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sized
from typing import Any, Self

from elaswave.config import ENDLESS
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.seeds import DATA, generators_of, seed_all
from elaswave.state.rng import GLOBAL_GENERATORS, restoring, set_state, state_of

LISTED_MAX = 1 << 24  # indices; a sampler that tells of more, and of more than its data set has, is read in pieces
UNSIZED_MAX = 1 << 19  # indices; so is a sampler without a length that has more
PIECE_INDICES = 1 << 14  # indices that are read at a time


class Order:
    """The batches of an epoch that is listed whole.

    Attributes:
        batches: the indices of each.
        first_and_last: two batches that tell this order from others.
    """

    is_listed = True

    def __init__(self, epoch: int, batches: list[Any]) -> None:
        self.epoch = epoch
        self.batches = batches
        self.first_and_last = batches[:1] + batches[-1:]

    @classmethod
    def drawn(cls, loader: Any, seed: int, epoch: int) -> "Self | LongOrder":
        reader = SamplerReader(loader, seed, epoch)
        if reader.is_long:
            return LongOrder(reader, reader.read(PIECE_INDICES))
        batches = reader.read(UNSIZED_MAX if reader.length is None else None)
        return cls(epoch, batches) if reader.has_ended else LongOrder(reader, batches)

    def size(self, needed: range) -> int:
        """Batches of the epoch. It is exact if the epoch ends with the `needed` ones; no earlier one is needed."""
        return len(self.batches)

    def get(self, number: int) -> Any | None:
        """The indices of a batch; None behind the end."""
        return self.batches[number] if number < len(self.batches) else None


class LongOrder(Order):
    """An epoch of which only the batches around the present step are in memory."""

    is_listed = False

    def __init__(self, reader: "SamplerReader", first_batches: list[Any]) -> None:
        super().__init__(reader.epoch, [])
        self.first_and_last = first_batches[:1] + first_batches[-1:]
        self._reader = reader
        self._window = deque(first_batches)
        self._start = 0  # number of the window's first batch

    def size(self, needed: range) -> int:
        self._read_up_to(needed.stop, forget_before=needed.start)
        if self._reader.has_ended:
            return self._start + len(self._window)
        return max(self._reader.length or ENDLESS * max(1, len(needed)), needed.stop + 1)

    def get(self, number: int) -> Any | None:
        if number < self._start:  # the script has gone back to an earlier step
            self._reader = self._reader.restarted()
            self._window = deque()
            self._start = 0
        self._read_up_to(number)
        return self._window[number - self._start] if number < self._start + len(self._window) else None

    def _read_up_to(self, number: int, forget_before: int = 0) -> None:
        while True:
            while self._window and self._start < forget_before:
                self._window.popleft()
                self._start += 1
            if self._reader.has_ended or number < self._start + len(self._window):
                return
            self._window.extend(self._reader.read(PIECE_INDICES))


class SamplerReader:
    """Reads a loader's batch sampler; what is drawn between two pieces doesn't change what the sampler draws.

    Attributes:
        length: the number of batches that the sampler tells.
    """

    def __init__(self, loader: Any, seed: int, epoch: int) -> None:
        self._loader = loader
        self._seed = seed
        self.epoch = epoch
        given = loader.sampler, loader.batch_sampler
        inner = [getattr(sampler, "sampler", None) for sampler in given]  # a batch sampler may contain a sampler
        samplers = [sampler for sampler in (*given, *inner) if sampler is not None]
        attributes = [*generators_of([loader, *samplers])]
        others = OwnGenerators()
        others.find({"sampler": loader.batch_sampler}, attributes)
        self._generators = [*GLOBAL_GENERATORS, *attributes, *others.keys]
        seed_all(seed, DATA, epoch, script_generators=attributes)
        with others.seeded(seed, DATA, epoch):
            for sampler in samplers:
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            self._states = [*map(state_of, self._generators)]
        with restoring(self._generators):  # a sampler may draw to tell its length
            self.length = _length_of(loader.batch_sampler)
        self._batches = _iterated_late(loader.batch_sampler)
        self.has_ended = False

    @property
    def is_long(self) -> bool:
        batch_size = getattr(self._loader.batch_sampler, "batch_size", None)
        indices = (self.length or 0) * (batch_size if isinstance(batch_size, int) else 1)
        return indices > max(LISTED_MAX, 2 * (_length_of(self._loader.dataset) or 0))

    def restarted(self) -> "SamplerReader":
        return SamplerReader(self._loader, self._seed, self.epoch)

    def read(self, indices: int | None) -> list[Any]:
        """The next batches, until they have so many indices; None: all."""
        batches = list[Any]()
        count = 0
        with restoring(self._generators):
            for generator, state in zip(self._generators, self._states, strict=True):
                set_state(generator, state)
            for batch in self._batches:
                batches.append(batch)
                count += _length_of(batch) or 1
                if indices is not None and count >= indices:
                    break
            else:
                self.has_ended = True
            self._states = [*map(state_of, self._generators)]
        return batches


def _iterated_late(batches: Iterable[Any]) -> Iterator[Any]:
    """Many samplers draw in `__iter__` already."""
    yield from batches


def _length_of(thing: Any) -> int | None:
    try:
        return len(thing) if isinstance(thing, Sized) else None
    except (TypeError, NotImplementedError):  # a batch sampler has `__len__`, whatever its sampler has
        return None
    except OverflowError:
        return 1 << 62
