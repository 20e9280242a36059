"""Batches by number, loaded in advance; of iterable data, each worker reads all, or only the shards that it needs."""

import copy
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from elaswave.errors import ConfigError
from elaswave.launch import child_signals
from elaswave.launch.bootstrap import die_with_parent
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.seeds import DATA, seed_all
from elaswave.state import states
from elaswave.state.numerics.threads import are_flushed, flush
from elaswave.state.rng import GLOBAL_GENERATORS, restoring, state_text

REPORT_EVERY = 8  # batches of a lane, or steps, after which workers report the position of a stream
STATE_BYTES_MAX = 64 << 10  # data with larger states is read from its start instead of resumed
SHARDED = {
    *("ExamplesIterable", "ArrowExamplesIterable", "RebatchedArrowExamplesIterable", "SelectColumnsIterable"),
    *("MappedExamplesIterable", "FilteredExamplesIterable", "FormattedExamplesIterable"),
}
"""Parts of a `datasets` stream that can be sharded, and resumed exactly from a state."""
BUFFERS = {"BufferShuffledExamplesIterable"}  # their buffered samples are missing from their state
START: dict[str, Any] = {"number": 0, "ended": False, "data": None, "samples": None}
"""State of data that has not been read yet."""
NONE: Any = object()  # stands for a missing batch
Coming = Callable[
    [BatchPosition], Iterator[BatchPosition]
]  # place -> places that this worker will need after it, as far as known now


def without_batches(data: Any) -> ConfigError:
    return ConfigError("loader", type(data).__name__, "has no batches; check that the data is there")


class Tied:
    """Initialises a loader process, and ties it to its worker: it has inherited sockets, so it must not outlive it."""

    def __init__(self, begin: Callable[[int], None] | None) -> None:
        self._begin = begin
        self._parent = os.getpid()
        self._flushes = are_flushed()
        self._worker = child_signals.worker_signal_log()

    def __call__(self, number: int) -> None:
        die_with_parent(self._parent)
        child_signals.ignore_signals_shared_with(self._worker)  # torch has replaced the handler of SIGTERM
        if self._flushes:  # a process that is no fork has not inherited it
            flush(True)
        if self._begin is not None:
            self._begin(number)


class Ahead:
    """Loads what a worker needs next, in advance.

    Args:
        data: its `__getitems__` makes a batch of what `wanted` returns for a place.
        renews: place -> whether to start the loader's processes anew there.
    """

    def __init__(
        self,
        loader: Any,
        data: Any,
        ahead: Coming,
        wanted: Callable[[BatchPosition], list[Any]] = lambda place: [place],
        renews: Callable[[BatchPosition], bool] = lambda place: True,
    ) -> None:
        self._script = loader
        self._data = data
        self._ahead = ahead
        self._wanted = wanted
        self._renews = renews
        self._places: Iterator[BatchPosition] = iter(())
        self._coming: deque[BatchPosition] = deque()
        self.close()

    def close(self) -> None:
        """End the loader's processes; another `get` starts them again.

        Left to the garbage collector, they would be waited for 5 s each, in the middle of a later step: by then, torch
        can't tell them to end.
        """
        self._coming.clear()
        self._loaded: Iterator[Any] = iter(())
        self._loader: DataLoader[Any] | None = None  # one with persistent_workers keeps them, too

    def get(self, place: BatchPosition) -> Any:
        if not self._coming or self._coming[0] != place:  # a new epoch, or members have changed
            if self._renews(place):
                self.close()  # otherwise new processes would inherit the old loader
            if self._loader is None:  # its truth would be its length
                self._loader = self._make()
            self._coming.clear()
            self._places = chain([place], self._ahead(place))
            self._loaded = iter(self._loader)
        loaded = next(self._loaded)
        self._coming.popleft()
        return loaded

    def __iter__(self) -> Iterator[list[Any]]:
        """For the loader, which takes this for a batch sampler."""
        for position in self._places:
            self._coming.append(position)
            yield self._wanted(position)

    def _make(self) -> DataLoader[Any]:
        old = self._script
        names = ("num_workers", "pin_memory", "timeout")
        if old.num_workers:
            names = *names, "prefetch_factor", "multiprocessing_context", "persistent_workers"
        more: Any = {name: getattr(old, name) for name in names}
        more["worker_init_fn"] = Tied(old.worker_init_fn) if old.num_workers else None
        return DataLoader(self._data, batch_sampler=self, collate_fn=_as_it_is, **more)


class Stream:
    """Batches of iterable data by number.

    Workers `report` states from which others can resume reading near here, as JSON, and `learn` the reports of all,
    which are `known` to new workers and checkpoints.
    """

    known: Any

    def __init__(self) -> None:
        self._kept: dict[BatchPosition, Any] = {}

    def forget_before(self, place: BatchPosition) -> None:
        self._kept = {known: batch for known, batch in self._kept.items() if known >= place}

    def resume(self, known: Any) -> None:
        """Continue from `known` of another worker or a checkpoint, as far as possible."""
        self.known = known


def _parts(data: Any) -> list[Any]:
    """The parts of a stream of `datasets`; empty for other data."""
    parts = []
    waiting = [getattr(data, "_ex_iterable", None)]
    while waiting:
        if (part := waiting.pop()) is not None:
            parts.append(part)
            waiting += [getattr(part, "ex_iterable", None), *getattr(part, "ex_iterables", [])]
    return parts


def is_resumable(data: Any) -> bool:
    """Whether iterable data resumes exactly from its state; assumed of data that is not from `datasets`."""
    parts = _parts(data)
    buffers = any(type(part).__name__ in BUFFERS and part.buffer_size > 1 for part in parts)
    tables = getattr(getattr(data, "_formatting", None), "is_table", False)
    return not buffers and not (tables and any(getattr(part, "batched", False) for part in parts))


def count(data: Any, per_round: int) -> int:
    """Number of lanes of a stream, used anew after `per_round` batches if possible; 0 if every worker must read all."""
    split = getattr(data, "_distributed", None)
    if split is not None and split.world_size > 1:
        why = "gives each rank other samples; leave split_dataset_by_node out: elaswave shares the stream out"
        raise ConfigError("loader.dataset", f"split for {split.world_size} nodes", why)
    parts = _parts(data)
    if not parts or not {type(part).__name__ for part in parts} <= SHARDED or not is_resumable(data):
        return 0
    return max(lanes for lanes in range(1, data.num_shards + 1) if per_round % lanes == 0)


class Lanes(Stream):
    """A stream of which every worker reads only the shards that its batches come from.

    The shards are assigned to lanes. Batch `n` comes from lane `n % lanes`, so a worker with the same share of every
    step keeps the same lanes. Their number depends on the data and the size of a step, never on the workers. A lane
    starts over when its shards end.

    Every few steps, workers tell each other the positions of their lanes, and one that takes over a lane reads on from
    there. This must be exact, so data of unknown kinds, or with a shuffle buffer, is read whole by every worker.
    """

    def __init__(self, loader: Any, seed: int, ahead: Coming, lanes: int) -> None:
        super().__init__()
        self._reader = Reader(loader, seed, lanes)
        self._lanes = lanes
        self._new = dict[str, Any]()
        self._loading = Ahead(loader, self._reader, ahead)
        self.resume({})

    def get(self, place: BatchPosition) -> Any:
        if place not in self._kept:
            self._kept[place], state = self._loading.get(place)
            if state:
                self._new[str(place[1] % self._lanes)] = [place[0], *state]
        return self._kept[place]

    def close(self) -> None:
        self._loading.close()

    def report(self, *, first: bool = True) -> Any:
        return self._new or None

    def learn(self, reports: Sequence[Any]) -> None:
        for lane, state in (pair for report in reports if report for pair in report.items()):
            # a lost worker's batches may start before the last state
            self.known[lane] = [*self.known.get(lane, []), state][-2:]
        self._new = {}

    def resume(self, known: Any) -> None:
        self.known = self._reader.known = known


def _as_it_is(batch: Any) -> Any:
    return batch


class Reader:
    """Gives a loader whole batches of lanes, by their place; each loader process has its own copy.

    `known` has states from which a lane can be resumed; see `Lane`.
    """

    known: dict[str, list[Any]]

    def __init__(self, loader: Any, seed: int, lanes: int) -> None:
        self._data = loader.dataset
        self._seed = seed
        self._lanes = lanes
        self._size = loader.batch_size
        self._drops = loader.drop_last
        self._collate = loader.collate_fn
        self._open: dict[int, Lane] = {}
        self._generators: OwnGenerators | None = None

    def __getitems__(self, wanted: Sequence[BatchPosition]) -> tuple[Any, Any]:
        """A batch, and the state after it if that is to be reported."""
        ((epoch, number),) = wanted
        depth, index = divmod(number, self._lanes)
        generators = self._own_generators()
        lane = self._open.get(index)
        if lane is None or lane.epoch != epoch or lane.depth > depth:
            at = [
                bookmark for bookmark in self.known.get(str(index), []) if bookmark[0] == epoch and bookmark[1] <= depth
            ]
            lane = self._open[index] = Lane(self._data, index, self._lanes, epoch, at[-1][1:] if at else None)
        with restoring(generators.keys):
            while True:
                key = DATA, epoch, index, lane.depth
                seed_all(self._seed, *key)
                generators.seed(self._seed, *key)
                samples = lane.read(self._size or 1, generators.keys, drops=self._drops)
                if lane.depth > depth:
                    break
            state = lane.state() if lane.depth % REPORT_EVERY == 0 else None
            seed_all(self._seed, *key, 1)  # draws for the batch must not depend on what was read ahead
            generators.seed(self._seed, *key, 1)
            return self._collate(samples if self._size else samples[0]), state

    def _own_generators(self) -> OwnGenerators:
        """Those of the script's functions; the stream's own generators belong to its state."""
        if self._generators is None:
            functions = [
                (getattr(part, "function", None), getattr(part, "fn_kwargs", None)) for part in _parts(self._data)
            ]
            self._generators = OwnGenerators()
            self._generators.find({"functions": functions, "collate_fn": self._collate})
        return self._generators


class Lane:
    """Every n-th shard of a stream, repeated without end; `epoch`: of the first pass, `depth`: batches read."""

    def __init__(self, data: Any, index: int, lanes: int, epoch: int, state: Sequence[Any] | None) -> None:
        torch.utils.data._utils.worker._worker_info = None  # otherwise `datasets` would split the shards again
        if get_worker_info() is not None:
            why = f"can't be read in loader processes with torch {torch.__version__}; set num_workers=0"
            raise ConfigError("loader", type(data).__name__, why)
        self._data = data
        self._index = index
        self._lanes = lanes
        self.epoch = epoch
        self.depth, self._passes, self._whole, text = state or (0, epoch, lanes == 1, None)
        self._batched = any(getattr(part, "batched", False) for part in _parts(data))
        self._found = text is not None
        self._exact = True
        self._begin(states.from_text(text) if text else None)

    def _begin(self, state: Any = None) -> None:
        self._part = self._data.shard(1 if self._whole else self._lanes, 0 if self._whole else self._index, False)
        self._part.set_epoch(self._passes)
        if state is not None:
            self._part.load_state_dict(state)
        self._samples = iter(self._part)

    def read(self, size: int, script_generators: Iterable[Any], *, drops: bool) -> list[Any]:
        """The samples of the next batch; `own`: the script's generators."""
        watched = [*GLOBAL_GENERATORS, *script_generators] if self._batched and self._exact else []
        before = [*map(state_text, watched)]
        while not (samples := list(islice(self._samples, size))) or (drops and len(samples) < size):
            if not self._found:  # all shards of this lane are empty: read all shards instead
                if self._whole:
                    raise without_batches(self._data)
                self._whole = True
            self._passes = self._passes + 1
            self._found = False
            self._begin()
        # a batched map function would draw other random numbers after a resume
        self._exact &= before == [*map(state_text, watched)]
        self._found = True
        self.depth = self.depth + 1
        return samples

    def state(self) -> list[Any] | None:
        """State from which another worker can resume this lane; None if that would not be exact."""
        text = states.as_text(self._part.state_dict(), STATE_BYTES_MAX) if self._exact else None
        return [self.depth, self._passes, self._whole, text] if text else None


class Whole(Stream):
    """A stream that every worker reads whole: batches of others are kept as long as they may be needed.

    A worker that joins later, or resumes from a checkpoint, reads the data from its start; or from a state that a
    stateful loader (`StatefulDataLoader` of torchdata) had a few steps ago.
    """

    def __init__(self, loader: Any, seed: int, per_step: int) -> None:
        super().__init__()
        self._data = loader.dataset
        self._seed = seed
        self._every = REPORT_EVERY * per_step
        self._counted = Counted(self._data, seed) if _has_state(loader) and is_resumable(self._data) else None
        self._loader = copy.copy(loader)  # which refuses to have its data changed, except like this
        vars(self._loader).update(dataset=self._counted or self._data, _iterator=None, next_iter_state=None)
        vars(self._loader).pop("state_dict", None)  # see `epochs.place`
        if loader.num_workers:
            self._loader.worker_init_fn = Tied(loader.worker_init_fn)
        self._epoch = -1
        self._read = 0
        self._passes = 0
        self._ended = False
        self._loaded: Iterator[Any] = iter(())
        self.known = []

    def get(self, place: BatchPosition) -> Any:
        epoch, number = place
        if self._epoch != epoch or (place not in self._kept and number < self._read):
            self._open(epoch, number)
        while self._read <= number:
            self._read_on(repeats=True)
        return self._kept[place]

    def close(self) -> None:
        self._epoch = -1
        self._loaded = iter(())
        vars(self._loader).update(_iterator=None)  # a loader with persistent_workers keeps them there

    def left(self, place: BatchPosition, most: int) -> int:
        """Number of batches to the end of this pass, up to `most`; no other pass follows."""
        epoch, number = place
        if self._epoch != epoch:
            self._open(epoch, number)
        while self._read < number + most and not self._ended:
            self._read_on(repeats=False)
        return min(most, self._read - number)

    def report(self, *, first: bool = True) -> Any:
        """Only the `first` worker reports, as all know the same."""
        last = self.known[-1] if self.known else [self._epoch, 0]
        if not first or self._counted is None or (last[0] == self._epoch and self._read - last[1] < self._every):
            return None
        state = states.as_text(self._loader.state_dict(), STATE_BYTES_MAX)
        return state and [self._epoch, self._read, self._passes, state]

    def learn(self, reports: Sequence[Any]) -> None:
        first = next(filter(None, reports), None)
        if first:
            self.known = [*self.known, first][-2:]  # a lost worker's batches may start before the last state

    def _open(self, epoch: int, number: int) -> None:
        """Start reading at a batch, or not far before it."""
        seed_all(self._seed, DATA, epoch)
        self._epoch = epoch
        self._read = 0
        self._passes = epoch
        self._kept = {}
        self._ended = False
        self._loaded = iter(())
        for at, read, passes, state in reversed(self.known):
            if self._counted is not None and at == epoch and read <= number:
                self._loader.load_state_dict(states.from_text(state))
                self._read = read
                self._passes = passes - 1
                break
        self._loaded = self._begin()

    def _begin(self) -> Iterator[Any]:
        """Read the data from its start; `set_epoch` gives shuffled data another order in each pass."""
        if hasattr(self._data, "set_epoch"):
            self._data.set_epoch(self._passes)
        if self._counted is not None:
            self._counted.passes = self._passes
        self._passes += 1
        return iter(self._loader)

    def _read_on(self, *, repeats: bool) -> None:
        """Read the next batch; the end of the data is only an end if it isn't repeated."""
        seed_all(self._seed, DATA, self._epoch, self._read)
        batch = next(self._loaded, NONE)
        if batch is NONE and repeats:
            self._loaded = self._begin()
            batch = next(self._loaded, NONE)
            if batch is NONE:
                raise without_batches(self._data)
        if batch is NONE:
            self._ended = True
        else:
            self._kept[self._epoch, self._read] = batch
            self._read += 1


def _has_state(thing: Any) -> bool:
    return hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict")


class Counted(IterableDataset):
    """Iterable data whose generators are seeded for every sample, so that random draws are the same after a resume.

    Data without a state of its own is read again up to the sample.
    """

    def __init__(self, data: Any, seed: int) -> None:
        self._data = data
        self._seed = seed
        self.passes = 0
        self._start = dict(START)
        self._number = 0
        self._ended = False
        self._samples: Any = None

    def __iter__(self) -> Iterator[Any]:
        start = self._start
        self._start = dict(START)
        self._samples = None
        self._number = start["number"]
        self._ended = start["ended"]
        self.passes += 1  # loader processes keep their copies of this object
        return self._read(start, self.passes - 1)

    def _read(self, start: Mapping[str, Any], passes: int) -> Iterator[Any]:
        info = get_worker_info()
        if start["data"] is not None:
            self._data.load_state_dict(start["data"])
        if start["ended"]:
            return  # the data may have started over already
        samples: Any = iter(self._data)
        if start["samples"] is not None:
            samples.load_state_dict(start["samples"])
        number = 0 if start["data"] is None and start["samples"] is None else start["number"]
        while True:
            seed_all(self._seed, DATA, passes, info.id if info else 0, number)
            try:
                sample = next(samples)
            except StopIteration:
                self._ended = True
                return
            number += 1
            if number > start["number"]:
                self._number = number
                self._samples = samples
                yield sample

    def state_dict(self) -> dict[str, Any]:
        samples = self._samples
        data = self._data
        return {
            "number": self._number,
            "ended": self._ended,
            "data": data.state_dict() if samples is not None and samples is not data and _has_state(data) else None,
            "samples": samples.state_dict() if _has_state(samples) else None,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._start = dict(state)
