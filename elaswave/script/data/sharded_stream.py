"""A stream of `datasets` of which each worker reads only the shards that it needs.

The shards of a stream are distributed over lanes. Their number is the largest divisor of `batches_per_step` that
doesn't exceed `num_shards`. With loader processes, `batches_per_step` is first multiplied by `num_workers`. A step's
batches come from the lanes in turn, whichever worker reads them. The order of shards changes from pass to pass, also
without a shuffle buffer. If a function in `map(batched=True)` draws random numbers, a worker that takes over a lane
reads it from the start.

Each lane restarts by itself, so only lanes with equally many samples restart together. The job saves and ends when one
lane has restarted and another is more than a batch from its end.

If Accelerate or the Trainer divides a stream by its shards, all ranks share the remaining batches once one rank's
shards have ended.
"""

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch.utils.data import get_worker_info
from torch.utils.data._utils import worker

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.prefetching import Prefetcher, Upcoming
from elaswave.script.data.seeds import DATA, seed_all
from elaswave.script.data.streams import REPORT_EVERY, STATE_BYTES_MAX, Stream, is_resumable, no_batches_error, parts_of
from elaswave.state import states
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring, state_text

STREAM_SHARDS = Patch(
    name="stream-shards",
    replaces=("torch.utils.data._utils.worker:_worker_info",),
    reason="In a loader's process, `datasets` would split the shards of a stream a second time.",
    tested="torch",
    switch="Only for streams of `datasets`; without effect with `num_workers=0`.",
)

SHARDABLE_PARTS = {
    *("ExamplesIterable", "ArrowExamplesIterable", "RebatchedArrowExamplesIterable", "SelectColumnsIterable"),
    *("MappedExamplesIterable", "FilteredExamplesIterable", "FormattedExamplesIterable"),
}
"""Parts of a `datasets` stream that can be sharded, and resumed exactly from a state."""
UNEVEN = (
    "is read in groups of shards, one of which has started over while another has samples left",
    "give all shards equally many samples, call the stream's shuffle(), or leave out steps= and write one loop for "
    "each pass",
)
ENDED = "ended"  # in place of the state of a lane that doesn't start over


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
    parts = parts_of(data)
    if not parts or not {type(part).__name__ for part in parts} <= SHARDABLE_PARTS or not is_resumable(data):
        return 0
    return max(lanes for lanes in range(1, data.num_shards + 1) if per_round % lanes == 0)


class LaneProgress(NamedTuple):
    """How many passes a lane has finished, and how many batches it has given, before one of its batches."""

    passes: int
    batches: int

    def lags_behind(self, lead: LaneProgress) -> bool:
        """Return whether this lane (group of a stream's shards) is behind `lead` by more than equal sizes explain.

        `lead` is where another lane has begun a new pass over its shards. Lanes of equal size may differ by one batch.
        """
        return self.passes < lead.passes - 1 or (self.passes < lead.passes and self.batches > lead.batches)


class ShardedStream(Stream):
    """A stream of which every worker reads only the shards that its batches come from.

    The shards are assigned to lanes. Batch `n` comes from lane `n % lanes`, so a worker with the same share of every
    step keeps the same lanes. Their number depends on the data and the size of a step, never on the workers. A lane
    starts over when its shards end, which is refused if the others haven't given all of their samples.

    Every few steps, workers tell each other the positions of their lanes, and one that takes over a lane reads on from
    there. This must be exact, so data of unknown kinds, or with a shuffle buffer, is read whole by every worker.
    """

    is_read_by_all = False

    def __init__(self, loader: Any, seed: int, upcoming: Upcoming, lanes: int) -> None:
        """Set up the reading of a stream whose shards are divided into `lanes` groups, which give batches in turn.

        `upcoming` tells which batches to prefetch.
        """
        super().__init__()
        self._name = type(loader.dataset).__name__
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
            if self._num_lanes > 1:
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

        Raises NotElastic if the lanes turn out to differ in length, as the shorter ones would be trained more often.
        """
        for bookmarks, news in filter(None, reports):
            for lane, state in bookmarks.items():
                # a lost worker's batches may start before the last state
                self.bookmarks[lane] = [*self.bookmarks.get(lane, []), state][-2:]
            if "lags" in news:
                raise NotElastic("loader.dataset", self._name, *UNEVEN)
            if "lead" in news and news["lead"][0] > self._lead.passes:
                self._lead = LaneProgress(*news["lead"])
        self._new_bookmarks = {}
        self._news = {}

    def resume(self, bookmarks: Any) -> None:
        self.bookmarks = self._reader.bookmarks = bookmarks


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
        self._maps_batches = any(getattr(part, "batched", False) for part in parts_of(data))
        self._has_samples = text is not None
        self._resumes_exactly = count_lanes(data, 1) > 0
        self._has_ended = text == ENDED
        self._begin_pass(states.from_text(text) if text and not self._has_ended else None)

    def _take_shards(self) -> Any:
        """Return the part of the stream with this reader's shards, and keep `datasets` from splitting it again."""
        STREAM_SHARDS.check()
        worker._worker_info = None  # otherwise `datasets` would split the shards again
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
        functions = [
            (getattr(part, "function", None), getattr(part, "fn_kwargs", None)) for part in parts_of(self._data)
        ]
        generators = OwnGenerators()
        generators.find({"functions": functions, "collate_fn": self._collate})
        return generators
