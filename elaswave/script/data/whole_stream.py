"""A stream that every worker reads whole, and the seeds that make its samples the same after a resume."""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch.utils.data import IterableDataset, get_worker_info

from elaswave.config import ENDLESS
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.prefetching import LoaderProcessInit
from elaswave.script.data.seeds import DATA, generators_of, seed_all
from elaswave.script.data.streams import NO_BATCH, REPORT_EVERY, STATE_BYTES_MAX, Stream, is_resumable, no_batches_error
from elaswave.state import states

UNREAD_STATE: Mapping[str, Any] = frozendict(number=0, ended=False, data=None, samples=None)
"""State of data that has not been read yet."""


class WholeStream(Stream):
    """A stream that every worker reads whole: batches of others are kept as long as they may be needed.

    A worker that joins later, or resumes from a checkpoint, reads the data from its start; or from a state that a
    stateful loader (`StatefulDataLoader` of torchdata) had a few steps ago.

    Args:
        set_epoch: called with the number of a pass before it begins.
        resumable: a reader with the loader's batches and a state, to be read in place of the loader.
        by_ranks: returns for an epoch a further such reader, if the ranks have their own parts of the stream then.
    """

    def __init__(
        self,
        loader: Any,
        seed: int,
        per_step: int,
        set_epoch: Callable[[int], None],
        resumable: Any = None,
        by_ranks: Callable[[int], Any] = lambda epoch: None,
    ) -> None:
        """Set up the reading of iterable data of which each worker reads all batches; see the class for arguments."""
        super().__init__()
        self._data = loader.dataset
        self._seed = seed
        self._set_epoch = set_epoch
        self._per_step = per_step
        self._report_every = REPORT_EVERY * per_step
        self._seeded_data: Any = resumable
        if _has_state(loader) and is_resumable(self._data):
            self._seeded_data = SeededSamples(self._data, seed)
        self._loader: Any = resumable or _with_data(loader, self._seeded_data or self._data)
        self._undivided = self._loader, self._seeded_data
        self._by_ranks = by_ranks
        self._epoch = -1
        self._batches_read = 0
        self._passes = 0
        self._has_ended = False
        self._loaded: Iterator[Any] = iter(())
        self.bookmarks = []

    def get(self, position: BatchPosition) -> Any:
        """Return the batch at an (epoch, number) position, reading up to it; reopen the data if it was passed."""
        epoch, number = position
        self._first_needed = min(self._first_needed, position)
        if self._epoch != epoch or (position not in self._batches and number < self._batches_read):
            self._open(epoch, number)
        while self._batches_read <= number:
            self._read_next(repeats=True)
        return self._batches[position]

    def close(self) -> None:
        self._epoch = -1
        self._loaded = iter(())
        vars(self._loader).update(_iterator=None)  # a loader with persistent_workers keeps them there

    def has_batch(self, position: BatchPosition) -> bool:
        """Return whether the pass has a batch at this position. No other pass follows."""
        self._first_needed = min(self._first_needed, position)
        return self._read_ahead(position, 1) > 0

    def num_left(self, position: BatchPosition, limit: int) -> int:
        """Return the number of batches to the end of this pass, up to `limit`. No other pass follows."""
        self._first_needed = position
        return self._read_ahead(position, limit)

    def size(self, epoch: int, needed: range, length: int | None = None, round_size: int = 1) -> int:
        """Return the number of batches in an epoch that is one pass; exactly, if it ends with the `needed` ones.

        The epoch ends after `length` batches at the latest. If the pass ends sooner, it has only whole rounds of
        `round_size` batches.
        """
        size_max = length or ENDLESS * self._per_step
        if not needed or needed.start >= size_max:
            return size_max
        limit = min(len(needed) + round_size, size_max - needed.start)
        batches_seen = needed.start + self.num_left((epoch, needed.start), limit)
        if batches_seen < size_max:
            batches_seen -= batches_seen % round_size
        return batches_seen if batches_seen <= needed.stop else size_max

    def _read_ahead(self, position: BatchPosition, limit: int) -> int:
        """Read up to `limit` batches of this pass from a position on, and return how many it has."""
        epoch, number = position
        if self._epoch != epoch:
            self._open(epoch, number)
        while self._batches_read < number + limit and not self._has_ended:
            self._read_next(repeats=False)
        return min(limit, self._batches_read - number)

    def report(self, *, is_first: bool = True) -> Any:
        """Return the loader's read position every few steps, for new workers to resume from; otherwise None.

        Only the first worker reports, as all workers read the same batches.
        """
        last = self.bookmarks[-1] if self.bookmarks else [self._epoch, 0]  # begins with epoch and batches read
        if (
            not is_first
            or self._seeded_data is None
            or (last[0] == self._epoch and self._batches_read - last[1] < self._report_every)
        ):
            return None
        state = states.as_text(self._loader.state_dict(), STATE_BYTES_MAX)
        return state and [self._epoch, self._batches_read, self._passes, state]

    def learn(self, reports: Sequence[Any]) -> None:
        """Keep the read position that the first worker has reported, and the one before it, to resume from."""
        bookmark = next(filter(None, reports), None)
        if bookmark:
            self.bookmarks = [*self.bookmarks, bookmark][-2:]  # a lost worker's batches may start before the last state

    def _open(self, epoch: int, number: int) -> None:
        """Start to read an epoch at the last saved position before batch `number`, or else at the epoch's start."""
        seed_all(self._seed, DATA, epoch, script_generators=generators_of([self._data]))
        self._epoch = epoch
        self._batches_read = 0
        self._passes = epoch
        self._batches = {}
        self._has_ended = False
        self._loaded = iter(())
        reader = self._by_ranks(epoch)
        self._loader, self._seeded_data = self._undivided if reader is None else (reader, reader)
        for saved_epoch, batches_read, passes, state in reversed(self.bookmarks):
            if self._seeded_data is not None and saved_epoch == epoch and batches_read <= number:
                self._loader.load_state_dict(states.from_text(state))
                self._batches_read = batches_read
                self._passes = passes - 1  # `_begin_pass` counts it again
                break
        self._loaded = self._begin_pass()

    def _begin_pass(self) -> Iterator[Any]:
        """Read the data from its start; `set_epoch` gives shuffled data another order in each pass."""
        self._set_epoch(self._passes)
        if isinstance(self._seeded_data, SeededSamples):
            self._seeded_data.passes = self._passes
        self._passes += 1
        return iter(self._loader)

    def _read_next(self, *, repeats: bool) -> None:
        """Read the next batch; the end of the data is only an end if it isn't repeated."""
        seed_all(self._seed, DATA, self._epoch, self._batches_read, script_generators=generators_of([self._data]))
        batch = next(self._loaded, NO_BATCH)
        if batch is NO_BATCH and repeats:
            self._loaded = self._begin_pass()
            batch = next(self._loaded, NO_BATCH)
            if batch is NO_BATCH:
                raise no_batches_error(self._data)
        if batch is NO_BATCH:
            self._has_ended = True
            return
        if (position := (self._epoch, self._batches_read)) >= self._first_needed:
            self._batches[position] = batch
        self._batches_read += 1


def _with_data(loader: Any, data: Any) -> Any:
    """Return a copy of a loader that reads other data."""
    copied = copy.copy(loader)  # a loader refuses a new `dataset`, so that is written to its `__dict__`
    vars(copied).update(dataset=data, _iterator=None, next_iter_state=None)
    vars(copied).pop("state_dict", None)  # see `bookmark`
    if loader.num_workers:
        copied.worker_init_fn = LoaderProcessInit(loader.worker_init_fn)
    return copied


def _has_state(thing: Any) -> bool:
    return hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")


class SeededSamples(IterableDataset):
    """Iterable data whose generators are seeded for every sample, so that random draws are the same after a resume.

    Data without a state of its own is read again up to the sample.
    """

    def __init__(self, data: Any, seed: int) -> None:
        """Wrap iterable data so that the RNGs are seeded for each sample, and a resumed run repeats the same draws."""
        self._data = data
        self._seed = seed
        self.passes = 0
        self._start_state = UNREAD_STATE
        self._samples_read = 0
        self._has_ended = False
        self._samples: Any = None

    def __iter__(self) -> Iterator[Any]:
        """Begin a pass over the data, at the position that `load_state_dict` has set, if any."""
        start = self._start_state
        self._start_state = UNREAD_STATE
        self._samples = None
        self._samples_read = start["number"]
        self._has_ended = start["ended"]
        self.passes += 1  # loader processes keep their copies of this object
        return self._read(start, self.passes - 1)

    def _read(self, start: Mapping[str, Any], passes: int) -> Iterator[Any]:
        """Yield the samples of pass number `passes` from the saved state `start` on, each with seeded generators."""
        info = get_worker_info()
        if start["data"] is not None:
            self._data.load_state_dict(start["data"])
        if start["ended"]:
            return  # the data may have started over already
        samples: Any = iter(self._data)
        if start["samples"] is not None:
            samples.load_state_dict(start["samples"])
        number = 0 if start["data"] is None and start["samples"] is None else start["number"]
        generators = [*generators_of([self._data])]
        while True:
            seed_all(self._seed, DATA, passes, info.id if info else 0, number, script_generators=generators)
            try:
                sample = next(samples)
            except StopIteration:
                self._has_ended = True
                return
            number += 1
            if number > start["number"]:
                self._samples_read = number
                self._samples = samples
                yield sample

    def state_dict(self) -> dict[str, Any]:
        """Return the position to resume from: the number of samples read, and the data's and its iterator's states."""
        samples = self._samples
        data = self._data
        return {
            "number": self._samples_read,
            "ended": self._has_ended,
            "data": data.state_dict() if samples is not None and samples is not data and _has_state(data) else None,
            "samples": samples.state_dict() if _has_state(samples) else None,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._start_state = dict(state)
