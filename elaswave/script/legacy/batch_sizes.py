"""Infers the batch size of a stored run from what its checkpoint says of the data, as no checkpoint names it."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader

from elaswave.script.data.batch_size import with_batch_size
from elaswave.script.data.batches import Batches, digest_of_batch
from elaswave.script.data.sharded_stream import LaneReader, count_lanes
from elaswave.script.data.whole_stream import UNREAD_STATE
from elaswave.state import states

TRIALS_MAX = 8  # sizes with which data is read


def undivided(asked: int, workers: int) -> list[int]:
    """Return the sizes that a script may have divided by `workers` to get `asked`, the likeliest first.

    The script may have rounded either way.
    """
    exact = asked * workers
    return sorted(range(exact - workers + 1, exact + workers), key=lambda size: abs(size - exact))


def sizes_by_identity(loader: DataLoader, sizes: Sequence[int], seed: int) -> dict[str, int]:
    """Return the first `TRIALS_MAX` batch sizes, each under the `Batches.identity` that the data has with it.

    The identity covers the samples of an epoch's first batch, so each size has another one.
    """
    return {
        Batches(with_batch_size(loader, size), seed, lambda _: iter(())).identity(): size
        for size in reversed(sizes[:TRIALS_MAX])
    }


def sizes_of_stream(loader: DataLoader, sizes: Sequence[int], bookmarks: Any, *, seed: int, per_step: int) -> list[int]:
    """Return those of the candidate batch sizes with which an earlier run may have read a stream.

    `bookmarks` are that run's saved read positions, and `per_step` its batches per step.
    """
    if not bookmarks:
        return [*sizes]
    if isinstance(bookmarks, Mapping):
        lanes = count_lanes(loader.dataset, per_step * max(1, loader.num_workers))
        tried = sizes[:TRIALS_MAX] if lanes else ()
        return [size for size in tried if _reaches_bookmark(with_batch_size(loader, size), seed, lanes, bookmarks)]
    epoch, batches, passes, text = bookmarks[-1]
    readers = [*_reader_states(states.from_text(text))]
    if passes > epoch + 1 or any(reader["ended"] for reader in readers):  # they count the samples of one pass
        return [*sizes]
    samples = sum(reader["number"] for reader in readers)
    return [size for size in sizes if size * batches == samples]


def _reaches_bookmark(loader: DataLoader, seed: int, lanes: int, bookmarks: Mapping[str, list[Any]]) -> bool:
    """Return whether the loader's batch size fits the saved read positions (`bookmarks`) of a sharded stream.

    It does if a group of shards (a lane) gives the same next batch from its last position and from the one before.
    """
    lane = min(bookmarks, key=int)
    epoch, batches_read, *_ = bookmarks[lane][-1]
    digests = set[str]()
    for positions in (bookmarks[lane], bookmarks[lane][:-1]):
        reader = LaneReader(loader, seed, lanes)
        reader.bookmarks = {lane: positions}
        batch, *_ = reader.__getitems__([(epoch, batches_read * lanes + int(lane))])
        digests.add(digest_of_batch(batch))
    return len(digests) == 1


def _reader_states(state: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the states of `SeededSamples` within a loader's state, which has one for each of its processes."""
    if isinstance(state, Mapping) and state.keys() == UNREAD_STATE.keys():
        yield state
    elif isinstance(state, Mapping):
        for part in state.values():
            yield from _reader_states(part)
