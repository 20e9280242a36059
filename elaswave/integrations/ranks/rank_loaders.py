"""The batches of a loop in which each rank has its own loader; see `RankData`.

A worker reads only the loaders of the ranks whose batches it computes. When it takes over a rank, it makes that rank's
loader, and brings it to the present batch.

The framework calls the loader's `set_epoch`, or that of its `sampler`. A loader that a survivor makes lacks what hooks
have changed in the first one, and a count of its own iterations. If that shows in the epoch's first batch, the job
saves and ends. If the loader carries a state from epoch to epoch, as that of uni2ts does, a replacement reads the
earlier epochs again. A resumed run begins with a new loader, as under torchrun.

A subclass with its own `__iter__` is read from the start of the epoch, as every batch comes from that method. Its
loader processes start anew in each epoch.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from elaswave.errors import NotElastic
from elaswave.integrations.ranks.rank_data import RankData
from elaswave.script.data.batches import Batches, digest_with_objects
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.interleaved import InterleavedLoader, can_interleave
from elaswave.script.data.own_iteration import IteratedLoader, has_own_iteration
from elaswave.script.data.prefetching import Upcoming
from elaswave.script.data.streams import Stream, identity_of_stream, no_batches_error
from elaswave.script.data.whole_stream import WholeStream
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, key_of, restoring

IDLE_STEPS_MAX = 4  # after which a further rank's loader is closed
STARTS_OVER = "starts over"  # among the bookmarks, once the ranks' streams have shown to differ in length
UNEVEN = ("has more batches on some ranks than on others", "give all ranks equally many, as DDP needs, too")
UNREPEATABLE = (
    "begins with another batch each time it is read, so no other worker could go on with it",
    "make its iterator and its random generators in __iter__, from a seed",
)
HAS_CHANGED = (
    "has changed since it was made, so no worker can make it for a rank that has none",
    "resume with a worker for each rank, and keep no state in the loader but what its set_epoch gets",
)


def compared(data: RankData) -> RankData:
    """Probe the loaders of ranks 0 and 1, and return `data` with `has_indices`, `are_alike` and `digest` set.

    Raises NotElastic if a rank's loader doesn't repeat its first batch.
    """
    loader = _make_loader_for_rank(data, 0)
    data = replace(data, has_indices=_has_indices(loader))
    digest = _first_batch_digest(data, loader, 0)
    are_alike = digest == _first_batch_digest(data, _make_loader_for_rank(data, 1), 1)
    if not are_alike and digest != _first_batch_digest(data, _make_loader_for_rank(data, 0), 0):
        raise NotElastic("the training loader", type(data.own_loader).__name__, *UNREPEATABLE)
    return replace(data, are_alike=are_alike, digest=digest)


def _make_loader_for_rank(data: RankData, rank: int) -> Any:
    """Make a new loader as the script would on `rank`, and leave the global random generators unchanged."""
    with restoring(GLOBAL_GENERATORS), data.as_rank(rank):
        return data.make()


def _has_indices(loader: Any) -> bool:
    """Return whether a loader yields the batches of its batch sampler."""
    if has_own_iteration(loader) or isinstance(loader.dataset, IterableDataset):
        return False
    return loader.batch_sampler is not None and type(loader).__len__ is DataLoader.__len__


def _first_batch_digest(data: RankData, loader: Any, rank: int, seed: int = 0, epoch: int = 0) -> str:
    with restoring(GLOBAL_GENERATORS), closing(RankReader(data, loader, rank, seed)) as reader:
        return digest_with_objects(reader.get((epoch, 0)))


class RankReader:
    """Reads one rank's loader by the numbers that the batches have in it, while the script sees that rank.

    Attributes:
        stream: the reader of a loader that must be read in order; None for one with indices.
        idle_steps: the number of steps that have begun since its last batch.
    """

    def __init__(
        self, data: RankData, loader: Any, rank: int, seed: int, per_step: int = 1, upcoming: Upcoming | None = None
    ) -> None:
        """Choose how to read one rank's loader: by index if it has a batch sampler, and otherwise in order."""
        self._data = data
        self._as_rank = partial(data.as_rank, rank)
        self._set_epoch = partial(data.set_epoch, loader)
        self._epoch = -1
        self._is_prefetched = upcoming is not None
        self.idle_steps = 0
        self.stream: WholeStream | None = None
        seed = key_of(seed, rank) if data.are_alike else seed
        if data.has_indices:
            with self._as_rank():
                self._indexed = Batches(loader, seed, upcoming or (lambda _: iter(())), is_of_rank=True)
        elif isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset):
            resumable = InterleavedLoader(loader, seed) if data.are_alike and can_interleave(loader) else None
            self.stream = WholeStream(loader, seed, per_step, self._set_epoch, resumable)
        else:
            iterated = IteratedLoader(loader, seed, self._set_epoch)
            unbatched = DataLoader(iterated, batch_size=None, collate_fn=lambda batch: batch)
            self.stream = WholeStream(unbatched, seed, per_step, iterated.set_epoch)

    def size(self, epoch: int, needed: range, round_size: int = 1) -> int:
        """Return the number of batches in an epoch; see `WholeStream.size`."""
        with self._as_rank():
            if self.stream is None:
                self._begin_epoch(epoch)
                return self._indexed.size(epoch, needed) or 0
            return self.stream.size(epoch, needed, self._data.length, round_size)

    def read_past(self, epochs: int) -> None:
        """Read the first epochs of a loader without indices, for the state that this leaves in it."""
        assert self.stream is not None
        for epoch in range(epochs):
            number = 0
            while number < self.size(epoch, range(number, number + 1)):
                number += 1
                self.stream.begin_step((epoch, number))

    def get(self, position: BatchPosition, *, starts_over: bool = False) -> Any:
        """Return a batch by (epoch, number); raise an error if the loader ends before it, unless it `starts_over`."""
        self.idle_steps = 0
        epoch, number = position
        with self._as_rank():
            if self.stream is None:
                self._begin_epoch(epoch)
                return (self._indexed.get if self._is_prefetched else self._indexed.get_without_processes)(position)
            if starts_over or self.stream.has_batch(position):
                return self.stream.get(position)
        loader = self._data.own_loader
        raise NotElastic("the training loader", type(loader).__name__, *UNEVEN) if number else no_batches_error(loader)

    def _begin_epoch(self, epoch: int) -> None:
        if epoch != self._epoch:
            self._epoch = epoch
            self._set_epoch(epoch)

    def close(self) -> None:
        (self.stream or self._indexed).close()


class InterleavedRanks(Stream):
    """The batches of all ranks in turn. Its `bookmarks` are those of the ranks' streams, by rank."""

    is_read_by_all = False

    def __init__(
        self,
        data: RankData,
        seed: int,
        upcoming: Upcoming,
        per_step: int,
        limit: int | None = None,
        round_size: int = 1,
    ) -> None:
        """Set up the round-robin reading of the ranks' loaders; each is opened when its first batch is needed.

        `limit` and `round_size` are those of `Batches`; the latter counts the batches of one rank.
        """
        super().__init__()
        self._data = data if limit is None else replace(data, length=min(data.length or limit, limit // data.ranks))
        self._round_size = round_size
        self._seed = seed
        self._upcoming = upcoming
        self._per_step = per_step
        self._epoch = -1
        self._readers = dict[int, RankReader]()
        self._present_rank = data.own_rank  # whose loader tells where the epoch ends
        self._last_round: int | None = None  # batches per rank in the epoch, if it ends in the present step
        self._sizes_ahead = set[int]()  # of the ranks read here; exact if they end in this step or the next
        self._own_beginning = -1, ""  # an epoch, and the digest of its first batch in the script's own loader
        self._compared_epoch = -1
        self._is_in_steps = False
        self._may_lack_epochs = data.is_new_worker and not data.has_indices
        self.bookmarks = {}

    def size(self, epoch: int, needed: range) -> int:
        """Return an epoch's number of batches over all ranks, judged by one rank's loader."""
        if needed:
            self._begin_epoch(epoch)
        ranks = self._data.ranks
        rounds = range(0) if STARTS_OVER in self.bookmarks else range(needed.start // ranks, needed.stop // ranks)
        size = self._reader_of(self._present_rank).size(epoch, rounds, self._round_size)
        self._last_round = size if size <= rounds.stop else None
        if rounds and self._data.may_start_over and not self._data.are_alike:
            ahead = range(rounds.start, rounds.stop + len(rounds))  # all must know it before the step that differs
            readers = (reader for reader in self._readers.values() if not reader.idle_steps)
            self._sizes_ahead = {reader.size(epoch, ahead, self._round_size) for reader in readers}
        return size * ranks

    def _begin_epoch(self, epoch: int) -> None:
        """Bring the loaders to an epoch, unless they are there.

        Those of further ranks are made anew, as the script may have changed the data from which it makes them.
        """
        if epoch == self._epoch:
            return
        self._epoch = epoch
        for rank in self._readers.keys() - {self._data.own_rank}:
            self._readers.pop(rank).close()
        if self._may_lack_epochs:
            self._may_lack_epochs = False
            self._read_earlier_epochs(epoch)

    def begin_step(self, position: BatchPosition, *, keeps_last: bool = False) -> None:
        """Let the readers drop the batches of earlier steps, and close those of ranks that others compute now."""
        self._is_in_steps = True
        super().begin_step(position, keeps_last=keeps_last)
        for rank, reader in [*self._readers.items()]:
            reader.idle_steps += 1
            if reader.idle_steps > IDLE_STEPS_MAX and rank not in (self._data.own_rank, self._present_rank):
                self._readers.pop(rank).close()
            elif reader.stream is not None:
                reader.stream.begin_step((position[0], position[1] // self._data.ranks), keeps_last=keeps_last)

    def get(self, position: BatchPosition) -> Any:
        """Return global batch `n` of an epoch, which is batch `n // ranks` of the loader of rank `n % ranks`.

        Raises NotElastic if a loader that was rebuilt after a failure would give other batches than the original.
        """
        epoch = position[0]
        number, rank = divmod(position[1], self._data.ranks)
        if self._is_in_steps:  # a replay needs only some batch
            self._present_rank = rank
            if not self._is_own(rank) and epoch > self._compared_epoch:
                self._compare_own_loader(epoch)
        batch = self._reader_of(rank).get((epoch, number), starts_over=STARTS_OVER in self.bookmarks)
        if self._is_own(rank) and not number and self._own_beginning[0] != epoch:
            self._own_beginning = epoch, digest_with_objects(batch)
        return batch

    def _is_own(self, rank: int) -> bool:
        return rank == self._data.own_rank and self._data.reads_own

    def _read_earlier_epochs(self, epoch: int) -> None:
        """Read the epochs that only the failed worker has read, if the loader's batches depend on its iterations."""
        data = self._data
        rank = data.own_rank
        if not epoch or self.bookmarks.get(str(rank)):
            return
        first_digest = partial(_first_batch_digest, data, _make_loader_for_rank(data, rank), rank, self._seed, epoch)
        if first_digest() != first_digest():  # two iterations over the same loader
            self.close()
            loader = _make_loader_for_rank(data, rank)  # the replay has read the script's own
            self._readers[rank] = RankReader(data, loader, rank, self._seed, self._per_step // data.ranks)
            self._readers[rank].read_past(epoch)

    def _compare_own_loader(self, epoch: int) -> None:
        """Raise NotElastic if a rebuilt loader has another first batch in this epoch than the script's own.

        The script has then changed its loader, and one that is rebuilt for another rank lacks that change.
        """
        data = self._data
        first_digest = partial(_first_batch_digest, data, rank=data.own_rank, seed=self._seed, epoch=epoch)
        if self._own_beginning[0] != epoch:
            if data.reads_own and (reader := self._readers.pop(data.own_rank, None)) is not None:
                reader.close()  # a loader may allow only one iteration at a time
            self._own_beginning = epoch, first_digest(data.own_loader)
        self._compared_epoch = epoch
        if first_digest(_make_loader_for_rank(data, data.own_rank)) != self._own_beginning[1]:
            raise NotElastic("the training loader", type(data.own_loader).__name__, *HAS_CHANGED)

    def _reader_of(self, rank: int) -> RankReader:
        """Return the reader of a rank's loader; on first use, create it at that rank's last saved read position."""
        data = self._data
        if rank not in self._readers:
            loader = data.own_loader if self._is_own(rank) else _make_loader_for_rank(data, rank)
            upcoming = partial(self._upcoming_of, rank)
            reader = self._readers[rank] = RankReader(
                data, loader, rank, self._seed, self._per_step // data.ranks, upcoming
            )
            if reader.stream is not None:
                reader.stream.resume(self.bookmarks.get(str(rank), []))
                reader.stream.begin_step((self._first_needed[0], self._first_needed[1] // data.ranks))
        return self._readers[rank]

    def _upcoming_of(self, rank: int, position: BatchPosition) -> Iterator[BatchPosition]:
        """Yield the batches that this worker will need of a rank, by their numbers in that rank's loader."""
        ranks = self._data.ranks
        last = position[1] * ranks + rank
        for epoch, number in self._upcoming((position[0], last)):
            if number > last + 2 * self._per_step:  # another worker has this rank from here on
                return
            if number % ranks == rank:
                last = number
                yield epoch, number // ranks

    def report(self, *, is_first: bool = True) -> Any:
        """Return where this worker has found the epoch's end, and new read positions of the ranks that it reads."""
        streams = {rank: reader.stream for rank, reader in self._readers.items() if not reader.idle_steps}
        bookmarks = {str(rank): stream and stream.report() for rank, stream in streams.items()}
        return [self._last_round, [*self._sizes_ahead], {rank: place for rank, place in bookmarks.items() if place}]

    def learn(self, reports: Sequence[Any]) -> None:
        """Keep each rank's last two read positions. Raises NotElastic if only some ranks end their epoch here."""
        if len({last_round for last_round, *_ in reports}) > 1:
            raise NotElastic("the training loader", type(self._data.own_loader).__name__, *UNEVEN)
        if len({size for _, sizes, _ in reports for size in sizes}) > 1:
            self.bookmarks = self.bookmarks | {STARTS_OVER: True}
        if newest := {rank: bookmark for *_, bookmarks in reports for rank, bookmark in bookmarks.items()}:
            self.resume(self.bookmarks | {rank: [*self.bookmarks.get(rank, [])[-1:], newest[rank]] for rank in newest})

    def resume(self, bookmarks: Any) -> None:
        """Restore each rank's position in its streaming data from `bookmarks`, the saved reader states by rank."""
        self.bookmarks = bookmarks if isinstance(bookmarks, dict) else {}  # unless the script has changed its data
        for rank, reader in self._readers.items():
            if reader.stream is not None:
                reader.stream.resume(self.bookmarks.get(str(rank), []))

    def close(self) -> None:
        while self._readers:
            self._readers.popitem()[1].close()


class RankBatches(Batches):
    """The batches of a loader over `RankData`."""

    def _open_stream(self) -> InterleavedRanks:
        data: Any = self.loader.dataset
        return InterleavedRanks(data, self._seed, self._upcoming, self._per_step, self._limit, self._round_size)

    def size(self, epoch: int, needed: range = range(0)) -> int | None:
        return self.stream.size(epoch, needed)

    def identity(self) -> str:
        """Return the digest of rank 0's first batch; for a stream that no rank divides, only the name of its class."""
        data: Any = self.loader.dataset
        dataset = getattr(data.own_loader, "dataset", None)
        return identity_of_stream(dataset) if data.are_alike and isinstance(dataset, IterableDataset) else data.digest

    def digest_of_beginning(self, epoch: int) -> str:
        """Return the digest of rank 0's first batch. It differs between workers if the script has stored its rank."""
        data: Any = self.loader.dataset
        return data.digest

    def resume(self, state: Any) -> None:
        self.stream.resume(state.get("stream"))
