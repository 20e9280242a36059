"""Batches by number, loaded in advance; of iterable data, each worker reads all, or only the shards that it needs.

The shards of a stream are distributed over lanes. Their number is the largest divisor of `batches_per_step` that
doesn't exceed `num_shards`. With loader processes, `batches_per_step` is first multiplied by `num_workers`. A step's
batches come from the lanes in turn, whichever worker reads them. The order of shards changes from pass to pass, also
without a shuffle buffer. If a function in `map(batched=True)` draws random numbers, a worker that takes over a lane
reads it from the start.

Each lane restarts by itself. The job warns of that once: after its first step if the shards don't divide evenly among
the lanes, and otherwise when one lane has restarted and another is more than a batch from its end.

If Accelerate or the Trainer divides a stream by its shards, all ranks share the remaining batches once one rank's
shards have ended.

Lanes with equally many samples restart together. What a worker reads depends on the data:

- Of a sharded stream of `datasets`, with `map`, `filter` and column operations, a worker reads only the shards of its
  batches. A new worker or a resumed run starts about 8 steps back.
- Of data with `state_dict()` in a `StatefulDataLoader`, a worker reads everything. A new worker or a resumed run starts
  about 8 steps back.
- Of other iterable data, a worker reads everything, and a new worker or a resumed run reads from the start. That
  includes a stream of `datasets` with `shuffle`, `skip`, `take` or several sources.
"""

import copy
import os
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from elaswave.base.internals import DATASETS_INTERNALS
from elaswave.base.patches import Patch
from elaswave.errors import ConfigError, NotElastic
from elaswave.launch.bootstrap import die_with_parent
from elaswave.launch.worker import child_signals
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.seeds import DATA, generators_of, seed_all
from elaswave.state import states
from elaswave.state.numerics.threads import are_flushed, flush
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring, state_text

STREAM_SHARDS = Patch(
    name="stream-shards",
    replaces=("torch.utils.data._utils.worker:_worker_info",),
    reason="In a loader's process, `datasets` would split the shards of a stream a second time.",
    tested="torch",
    switch="Only for streams of `datasets`; without effect with `num_workers=0`.",
)

REPORT_EVERY = 8  # batches of a lane, or steps, after which workers report the position of a stream
STATE_BYTES_MAX = 64 << 10  # data with larger states is read from its start instead of resumed
SHARDABLE_PARTS = {
    *("ExamplesIterable", "ArrowExamplesIterable", "RebatchedArrowExamplesIterable", "SelectColumnsIterable"),
    *("MappedExamplesIterable", "FilteredExamplesIterable", "FormattedExamplesIterable"),
}
"""Parts of a `datasets` stream that can be sharded, and resumed exactly from a state."""
BUFFERING_PARTS = {"BufferShuffledExamplesIterable"}  # their buffered samples are missing from their state
UNREAD_STATE: dict[str, Any] = {"number": 0, "ended": False, "data": None, "samples": None}
"""State of data that has not been read yet."""
ENDED = "ended"  # in place of the state of a lane that doesn't start over
NO_BATCH: Any = object()  # stands for a missing batch
AsRank = Callable[[int], AbstractContextManager[Any]]
"""A function that returns, for a batch's number, the context in which the script sees the rank that gets the batch."""
Upcoming = Callable[[BatchPosition], Iterator[BatchPosition]]
"""A function that yields the batches that this worker will need after a given one, as far as they are known."""


def no_batches_error(data: Any) -> ConfigError:
    return ConfigError("loader", type(data).__name__, "has no batches; check that the data is there")


class LoaderProcessInit:
    """Initialises a loader process, and ties it to its worker: it has inherited sockets, so it must not outlive it."""

    def __init__(self, script_init: Callable[[int], None] | None) -> None:
        """Build a DataLoader's `worker_init_fn`: keep the script's own, and what loader processes must inherit."""
        self._script_init = script_init
        self._worker_pid = os.getpid()
        self._flushes_denormals = are_flushed()
        self._signal_log = child_signals.worker_signal_log()

    def __call__(self, number: int) -> None:
        """Set up a DataLoader process: make it die with its parent, and then call the script's `worker_init_fn`."""
        die_with_parent(self._worker_pid)
        # torch has replaced the handler of SIGTERM
        child_signals.ignore_signals_shared_with(self._signal_log, is_of_loader=True)
        if self._flushes_denormals:  # a process that is no fork has not inherited it
            flush(True)
        if self._script_init is not None:
            self._script_init(number)


class Prefetcher:
    """Loads what a worker needs next, in advance.

    Args:
        data: the data set, whose `__getitems__` makes a batch of what `request_for` returns for a position.
        needs_new_processes: position -> whether to start the loader's processes anew there.
    """

    def __init__(
        self,
        loader: Any,
        data: Any,
        upcoming: Upcoming,
        request_for: Callable[[BatchPosition], list[Any]] = lambda position: [position],
        needs_new_processes: Callable[[BatchPosition], bool] = lambda position: True,
    ) -> None:
        """Prepare to load this worker's `upcoming` batches ahead of time, with the script's DataLoader settings."""
        self._script_loader = loader
        self._data = data
        self._upcoming = upcoming
        self._request_for = request_for
        self._needs_new_processes = needs_new_processes
        self._positions: Iterator[BatchPosition] = iter(())
        self._requested: deque[BatchPosition] = deque()
        self.close()

    def close(self) -> None:
        """End the loader's processes; another `get` starts them again.

        Left to the garbage collector, they would be waited for 5 s each, in the middle of a later step: by then, torch
        can't tell them to end.
        """
        self._requested.clear()
        self._loaded: Iterator[Any] = iter(())
        self._loader: DataLoader[Any] | None = None  # one with persistent_workers keeps them, too

    def get(self, position: BatchPosition) -> Any:
        """Return the batch at an (epoch, number) position; restart the prefetching if another one was expected."""
        if not (self._script_loader.num_workers or self._script_loader.pin_memory):  # nothing is loaded in advance
            return self._data.__getitems__(self._request_for(position))
        if not self._requested or self._requested[0] != position:  # a new epoch, or members have changed
            if self._needs_new_processes(position):
                self.close()  # otherwise new processes would inherit the old loader
            if self._loader is None:  # `not self._loader` would call its `__len__`
                self._loader = self._make_loader()
            self._requested.clear()
            self._positions = chain([position], self._upcoming(position))
            self._loaded = iter(self._loader)
        loaded = next(self._loaded)
        self._requested.popleft()
        return loaded

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield the request for each upcoming batch. The loader takes this object for its batch sampler."""
        for position in self._positions:
            self._requested.append(position)
            yield self._request_for(position)

    def _make_loader(self) -> DataLoader[Any]:
        """Return a DataLoader with the options of the script's loader, which prefetches this worker's batches."""
        script_loader = self._script_loader
        names = ("num_workers", "pin_memory", "timeout")
        if script_loader.num_workers:
            names = *names, "prefetch_factor", "multiprocessing_context", "persistent_workers"
        options: Any = {name: getattr(script_loader, name) for name in names}
        options["worker_init_fn"] = (
            LoaderProcessInit(script_loader.worker_init_fn) if script_loader.num_workers else None
        )
        return DataLoader(self._data, batch_sampler=self, collate_fn=_as_it_is, **options)


class Stream:
    """Batches of iterable data by number.

    Workers `report` states from which others can resume reading near here, as JSON, and `learn` the reports of all,
    which new workers and checkpoints get as `bookmarks`.
    """

    bookmarks: Any
    is_read_by_all = True  # so that a worker has the batches of others at hand

    def __init__(self) -> None:
        self._batches: dict[BatchPosition, Any] = {}
        self._first_of_step: BatchPosition = (0, 0)
        self._first_needed: BatchPosition = (0, 0)  # earlier batches are read past, and not cached

    def begin_step(self, position: BatchPosition, *, keeps_last: bool = False) -> None:
        """Drop the cached batches before the one at which a step begins.

        `keeps_last`: those of the step before stay, as a failure may still cause that step to be repeated.
        """
        if position != self._first_of_step:
            self._first_needed = min(position, self._first_of_step) if keeps_last else position
            self._batches = {cached: batch for cached, batch in self._batches.items() if cached >= self._first_needed}
            self._first_of_step = position

    def resume(self, bookmarks: Any) -> None:
        """Continue from `bookmarks` of another worker or a checkpoint, as far as possible."""
        self.bookmarks = bookmarks


def _parts(data: Any) -> list[Any]:
    """Return the nested iterables that make up a stream of `datasets`; empty for other data."""
    if isinstance(data, getattr(sys.modules.get("datasets"), "IterableDataset", ())):
        DATASETS_INTERNALS.check()
    parts = []
    unvisited = [getattr(data, "_ex_iterable", None)]
    while unvisited:
        if (part := unvisited.pop()) is not None:
            parts.append(part)
            unvisited += [getattr(part, "ex_iterable", None), *getattr(part, "ex_iterables", [])]
    return parts


def is_resumable(data: Any) -> bool:
    """Return whether iterable data resumes exactly from its state. Data that is not from `datasets` is assumed to."""
    parts = _parts(data)
    has_shuffle_buffer = any(type(part).__name__ in BUFFERING_PARTS and part.buffer_size > 1 for part in parts)
    yields_tables = getattr(getattr(data, "_formatting", None), "is_table", False)
    return not has_shuffle_buffer and not (yields_tables and any(getattr(part, "batched", False) for part in parts))


def count_lanes(data: Any, per_round: int) -> int:
    """Return into how many lanes (groups of shards that are read separately) a stream is divided.

    With 0, every worker must read all of it. The number divides `per_round`, so that the same lanes come again after so
    many batches. Raises NotElastic for a stream that is split by rank.
    """
    split = getattr(data, "_distributed", None)
    if split is not None and split.world_size > 1:
        reason = "gives each rank other samples"
        remedy = "leave split_dataset_by_node out: elaswave shares the stream out"
        raise NotElastic("loader.dataset", f"split for {split.world_size} nodes", reason, remedy)
    parts = _parts(data)
    if not parts or not {type(part).__name__ for part in parts} <= SHARDABLE_PARTS or not is_resumable(data):
        return 0
    return max(lanes for lanes in range(1, data.num_shards + 1) if per_round % lanes == 0)


class LaneProgress(NamedTuple):
    """How many passes a lane has finished, and how many batches it has given, before one of its batches."""

    passes: int
    batches: int

    def lags_behind(self, lead: "LaneProgress") -> bool:
        """Return whether this lane (group of a stream's shards) is behind `lead` by more than equal sizes explain.

        `lead` is where another lane has begun a new pass over its shards. Lanes of equal size may differ by one batch.
        """
        return self.passes < lead.passes - 1 or (self.passes < lead.passes and self.batches > lead.batches)


class ShardedStream(Stream):
    """A stream of which every worker reads only the shards that its batches come from.

    The shards are assigned to lanes. Batch `n` comes from lane `n % lanes`, so a worker with the same share of every
    step keeps the same lanes. Their number depends on the data and the size of a step, never on the workers. A lane
    starts over when its shards end, so a shorter one repeats its samples before the others have given all of theirs.

    Every few steps, workers tell each other the positions of their lanes, and one that takes over a lane reads on from
    there. This must be exact, so data of unknown kinds, or with a shuffle buffer, is read whole by every worker.

    Attributes:
        imbalance: how the lanes are known to differ in length, for the user; empty if they aren't.
    """

    is_read_by_all = False

    def __init__(self, loader: Any, seed: int, upcoming: Upcoming, lanes: int) -> None:
        """Set up the reading of a stream whose shards are divided into `lanes` groups, which give batches in turn.

        `upcoming` tells which batches to prefetch.
        """
        super().__init__()
        shards = loader.dataset.num_shards
        self.imbalance = f"{shards} shards don't divide evenly among {lanes} lanes" if shards % lanes else ""
        self._lead = LaneProgress(passes=0, batches=0)  # of the first lane that has begun the latest pass
        self._news = dict[str, Any]()
        self._reader = LaneReader(loader, seed, lanes)
        self._num_lanes = lanes
        self._new_bookmarks = dict[str, Any]()
        self._prefetcher = Prefetcher(loader, self._reader, upcoming)
        self.resume({})

    def get(self, position: BatchPosition) -> Any:
        """Return the batch at an (epoch, number) position, and note its shard group's read position for `report`."""
        if position not in self._batches:
            self._batches[position], state, passes = self._prefetcher.get(position)
            batches_before, index = divmod(position[1], self._num_lanes)
            if state:
                self._new_bookmarks[str(index)] = [position[0], *state]
            if self._num_lanes > 1 and not self.imbalance:
                self._note_progress(LaneProgress(passes - position[0], batches_before))
        return self._batches[position]

    def _note_progress(self, progress: LaneProgress) -> None:
        """Note for the next `report` that a lane (group of shards) has wrapped around first, or lags behind another.

        From this the workers learn that the lanes differ in length.
        """
        if progress.passes > self._lead.passes:
            self._news.setdefault("lead", [*progress])
        elif progress.lags_behind(self._lead):
            self._news["lags"] = True

    def close(self) -> None:
        self._prefetcher.close()

    def report(self, *, is_first: bool = True) -> Any:
        """Return this worker's new read positions and news of uneven lanes, for all to `learn`; None if none."""
        return [self._new_bookmarks, self._news] if self._new_bookmarks or self._news else None

    def learn(self, reports: Sequence[Any]) -> None:
        """Merge all workers' reports: keep the last two read positions of each lane (group of shards) to resume from.

        It also notes if the lanes turn out to differ in length, for a warning.
        """
        for bookmarks, news in filter(None, reports):
            for lane, state in bookmarks.items():
                # a lost worker's batches may start before the last state
                self.bookmarks[lane] = [*self.bookmarks.get(lane, []), state][-2:]
            if "lags" in news:
                self.imbalance = f"one of {self._num_lanes} lanes has started over while another has samples left"
            if "lead" in news and news["lead"][0] > self._lead.passes:
                self._lead = LaneProgress(*news["lead"])
        self._new_bookmarks = {}
        self._news = {}

    def resume(self, bookmarks: Any) -> None:
        self.bookmarks = self._reader.bookmarks = bookmarks


def _as_it_is(batch: Any) -> Any:
    return batch


class Lane:
    """Every n-th shard of a stream, repeated without end. `epoch` is that of the first pass."""

    repeats = True

    def __init__(self, data: Any, index: int, lanes: int, epoch: int, state: Sequence[Any] | None) -> None:
        """Open shard group `index` of a stream's `lanes` groups, at its start or at a result of the method `state`."""
        self._data = data
        self._index = index
        self._num_lanes = lanes
        self.epoch = epoch
        self.batches_read, self.passes, self._reads_all_shards, text = state or (0, epoch, lanes == 1, None)
        self._maps_batches = any(getattr(part, "batched", False) for part in _parts(data))
        self._has_samples = text is not None
        self._resumes_exactly = count_lanes(data, 1) > 0
        self._has_ended = text == ENDED
        self._begin_pass(states.from_text(text) if text and not self._has_ended else None)

    def _take_shards(self) -> Any:
        """Return the part of the stream with this reader's shards, and keep `datasets` from splitting it again."""
        STREAM_SHARDS.check()
        torch.utils.data._utils.worker._worker_info = None  # otherwise `datasets` would split the shards again
        if get_worker_info() is not None:
            reason = f"can't be read in loader processes with torch {torch.__version__}"
            raise NotElastic("loader", type(self._data).__name__, reason, "set num_workers=0")
        return self._data.shard(*((1, 0) if self._reads_all_shards else (self._num_lanes, self._index)), False)

    def _begin_pass(self, state: Any = None) -> None:
        """Start to iterate over this reader's shards, from their beginning or from a saved `state` of the stream."""
        self._shards = self._take_shards()
        self._shards.set_epoch(self.passes)
        if state is not None:
            self._shards.load_state_dict(state)
        self._samples = iter(() if self._has_ended else self._shards)

    def read(self, size: int, script_generators: Iterable[Any], *, drop_last: bool) -> list[Any]:
        """Return the next batch's samples from this group of shards; at their end, start over if `repeats` is set."""
        watched = [*GLOBAL_GENERATORS, *script_generators] if self._maps_batches and self._resumes_exactly else []
        before = [*map(state_text, watched)]
        while not (samples := list(islice(self._samples, size))) or (drop_last and len(samples) < size):
            if not self.repeats:
                self._has_ended = True
                samples = []
                break
            if not self._has_samples:  # all shards of this lane are empty: read all shards instead
                if self._reads_all_shards:
                    raise no_batches_error(self._data)
                self._reads_all_shards = True
            self.passes += 1
            self._has_samples = False
            self._begin_pass()
        # a batched map function would draw other random numbers after a resume
        self._resumes_exactly &= before == [*map(state_text, watched)]
        self._has_samples = True
        self.batches_read += 1
        return samples

    def state(self) -> list[Any] | None:
        """Return the state from which another worker can resume reading these shards; None if that would be inexact."""
        if self._has_ended:
            return [self.batches_read, self.passes, self._reads_all_shards, ENDED]
        text = states.as_text(self._shards.state_dict(), STATE_BYTES_MAX) if self._resumes_exactly else None
        return [self.batches_read, self.passes, self._reads_all_shards, text] if text else None


class LaneReader:
    """Gives a loader whole batches of lanes, by their position; each loader process has its own copy.

    `bookmarks` has states from which a lane can be resumed; see `Lane`.
    """

    bookmarks: dict[str, list[Any]]

    def __init__(self, loader: Any, seed: int, lanes: int) -> None:
        """Prepare to read a DataLoader's iterable data set as `lanes` sub-streams, each with some of its shards."""
        self._data = loader.dataset
        self._seed = seed
        self._num_lanes = lanes
        self._batch_size = loader.batch_size
        self._drop_last = loader.drop_last
        self._collate = loader.collate_fn
        self._open_lanes: dict[int, Lane] = {}

    def __getitems__(self, request: Sequence[BatchPosition]) -> tuple[Any, Any, int]:
        """Load a batch from its lane (group of shards), with random generators seeded by the batch's position.

        Return the batch, the lane's read position if that is due to be reported, and the number of the pass over its
        shards.
        """
        ((epoch, number),) = request
        batches_before, index = divmod(number, self._num_lanes)
        generators = self._own_generators
        lane = self._open_lanes.get(index)
        if lane is None or lane.epoch != epoch or lane.batches_read > batches_before:
            lane = self._open_lanes[index] = self._open_lane(index, epoch, batches_before)
        with restoring(generators.keys):
            while True:
                key = DATA, epoch, index, lane.batches_read
                seed_all(self._seed, *key)
                generators.seed(self._seed, *key)
                samples = lane.read(self._batch_size or 1, generators.keys, drop_last=self._drop_last)
                if lane.batches_read > batches_before:
                    break
            state = lane.state() if lane.batches_read % REPORT_EVERY == 0 else None
            seed_all(self._seed, *key, 1)  # a separate seed for `collate_fn`, independent of what was read ahead
            generators.seed(self._seed, *key, 1)
            return self._batch_of(samples), state, lane.passes

    def _batch_of(self, samples: list[Any]) -> Any:
        return self._collate(samples if self._batch_size else samples[0])

    def _open_lane(self, index: int, epoch: int, batches_before: int) -> Lane:
        """Open a group of shards at its last saved read position before the wanted batch, or else at its start."""
        bookmarks = self.bookmarks.get(str(index), [])
        usable = [
            [batches_read, *rest]
            for saved_epoch, batches_read, *rest in bookmarks
            if saved_epoch == epoch and batches_read <= batches_before
        ]
        return self._new_lane(index, epoch, usable[-1] if usable else None)

    def _new_lane(self, index: int, epoch: int, state: Sequence[Any] | None) -> Lane:
        return Lane(self._data, index, self._num_lanes, epoch, state)

    @cached_property
    def _own_generators(self) -> OwnGenerators:
        """The random generators of the script's functions. The stream's own generators belong to its state."""
        functions = [(getattr(part, "function", None), getattr(part, "fn_kwargs", None)) for part in _parts(self._data)]
        generators = OwnGenerators()
        generators.find({"functions": functions, "collate_fn": self._collate})
        return generators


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
        if self._seeded_data is not None:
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
        self._start_state = dict(UNREAD_STATE)
        self._samples_read = 0
        self._has_ended = False
        self._samples: Any = None

    def __iter__(self) -> Iterator[Any]:
        """Begin a pass over the data, at the position that `load_state_dict` has set, if any."""
        start = self._start_state
        self._start_state = dict(UNREAD_STATE)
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
