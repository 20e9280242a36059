"""The batches that a DataLoader makes of a stream of `datasets`, from a reader that can be resumed within a pass."""

import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, get_worker_info

from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.prefetching import Prefetcher
from elaswave.script.data.sharded_stream import Lane, LaneReader, count_lanes
from elaswave.script.data.streams import AsRank


class Snapshot(NamedTuple):
    """The states of all processes after some rounds of a pass, which had so many batches; none at its start."""

    rounds: int = 0
    batches: int = 0
    lanes: Sequence[Any] = ()


def can_interleave(loader: DataLoader) -> bool:
    """Return whether `InterleavedLoader` gives the same batches as this loader.

    Only exact types qualify, as a subclass of the loader or the stream may make other batches.
    """
    stream_type = getattr(sys.modules.get("datasets"), "IterableDataset", None)
    is_plain = type(loader) is DataLoader and type(loader.dataset) is stream_type
    return is_plain and count_lanes(loader.dataset, 1) > 0


class InterleavedLoader:
    """A resumable reader that yields the batches of a stream in a DataLoader's order.

    As in a DataLoader, each process reads some shards, and gives one batch in every round until they have ended.

    Args:
        streams_of_ranks: each rank's own part of the stream. The ranks then take turns with the batches that their
            loaders would yield. One process reads for all of them, so their number doesn't grow with the ranks.
        as_rank: returns the context in which the part of a rank is read.
    """

    def __init__(
        self, loader: DataLoader, seed: int, streams_of_ranks: Sequence[Any] = (), as_rank: AsRank = nullcontext
    ) -> None:
        """Prepare to read a streaming data set in its DataLoader's order, in a way that can resume within an epoch.

        There is one sub-stream (lane) for each pair of a DataLoader process and a rank's stream.
        """
        self._as_rank = as_rank
        self._loader = loader
        self._seed = seed
        self._streams = streams_of_ranks or [loader.dataset]
        self._num_processes = max(1, loader.num_workers)
        self._num_lanes = self._num_processes * len(self._streams)
        self._snapshot = Snapshot()
        self._batches_given = 0  # of the present pass
        self._is_resumed = False

    def state_dict(self) -> dict[str, Any]:
        return {"snapshot": [*self._snapshot], "batches": self._batches_given}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the next pass resume from a state.

        With another `num_workers` the loader has another order, in which the pass is read from its start up to there.
        """
        snapshot = Snapshot(*state["snapshot"])
        self._snapshot = snapshot if len(snapshot.lanes) == self._num_lanes else Snapshot()
        self._batches_given = state["batches"]
        self._is_resumed = True

    def __iter__(self) -> Iterator[Any]:
        """Begin a pass over the stream, or resume the one that `load_state_dict` has set."""
        if not self._is_resumed:
            self._snapshot = Snapshot()
            self._batches_given = 0
        self._is_resumed = False
        stream: Any = self._loader.dataset  # it has got the epoch from the framework or the script
        return self._read(stream.epoch, self._snapshot)

    def _read(self, epoch: int, start: Snapshot) -> Iterator[Any]:
        """Yield a pass's remaining batches round-robin from the loader processes, reading on from the state `start`.

        Whenever all processes return their read positions in the same cycle, these become the snapshot to resume from.
        """
        reader = ProcessReader(self._loader, self._seed, self._streams, self._as_rank)
        reader.bookmarks = {str(index): [[epoch, *state]] for index, state in enumerate(start.lanes)}
        batches_read = start.batches
        with closing(Prefetcher(self._loader, reader, _turns_after)) as prefetcher:
            for rounds in itertools.count(start.rounds + 1):
                states = [None] * self._num_lanes
                batches_before = batches_read
                for index, (batches, state, _) in self._read_round(prefetcher, epoch, rounds - 1):
                    states[index] = state
                    batches_read += len(batches)
                    if batches_read > self._batches_given:
                        self._batches_given = batches_read
                        yield from batches
                if batches_read == batches_before:
                    return
                if all(states):
                    self._snapshot = Snapshot(rounds, batches_read, states)

    def _read_round(self, prefetcher: Prefetcher, epoch: int, number: int) -> Iterable[tuple[int, Any]]:
        """Fetch one batch from each reader, that is each rank's loader process, and return them with their indices.

        The first process's batches for all ranks come first, then those of the next process.
        """
        first = number * self._num_lanes
        results = ((index, prefetcher.get((epoch, first + index))) for index in range(self._num_lanes))
        return results if len(self._streams) == 1 else sorted(results, key=lambda pair: pair[0] % self._num_processes)


def _turns_after(position: BatchPosition) -> Iterator[BatchPosition]:
    epoch, turn = position
    return ((epoch, later) for later in itertools.count(turn + 1))


class ProcessLane(Lane):
    """One pass over the shards that `datasets` gives to this process of a loader; then batches without samples."""

    repeats = False

    def _take_shards(self) -> Any:
        """Return a copy of the whole stream; `datasets` itself then picks the shards of this loader process."""
        info = get_worker_info()
        assert info is None or info.id == self._index, "a loader gives requests to its processes in turn"
        return self._data.shard(1, 0, False)  # shard 0 of 1: a copy, into which a state can be loaded


class ProcessReader(LaneReader):
    """A lane reader that gives a list with one batch, or an empty list when the process has no more."""

    def __init__(self, loader: DataLoader, seed: int, streams: Sequence[Any], as_rank: AsRank) -> None:
        """Prepare to read streams as one sub-stream (lane) for each pair of a DataLoader process and a stream."""
        self._as_rank = as_rank
        self._streams = streams
        self._num_processes = max(1, loader.num_workers)
        super().__init__(loader, seed, self._num_processes * len(streams))

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a loader's process that is no fork, and so has no process group."""
        return vars(self) | {"_as_rank": nullcontext}

    def __getitems__(self, request: Sequence[BatchPosition]) -> tuple[Any, Any, int]:
        ((_, number),) = request
        with self._as_rank(number % self._num_lanes // self._num_processes):  # each rank has one lane per process
            return super().__getitems__(request)

    def _new_lane(self, index: int, epoch: int, state: Sequence[Any] | None) -> Lane:
        rank, process = divmod(index, self._num_processes)
        return ProcessLane(self._streams[rank], process, self._num_processes, epoch, state)

    def _batch_of(self, samples: list[Any]) -> list[Any]:
        return [super()._batch_of(samples)] if samples else []
