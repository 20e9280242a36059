"""The loaders of torchtitan's data-parallel ranks, as one stream of numbered batches.

Their number is fixed for a run, whatever its workers. Batch `n` comes from loader `n % loaders`, and a worker opens
only the loaders of its batches. So the samples and the checkpoints are those of torchtitan with as many ranks.

The loaders' states are shared every 8 steps, in pieces of 256 KiB, so that another worker can read on after a failure.
A loader whose state is too large for that reads again from its last shared one.
"""

import base64
import io
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch.utils.data import IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from elaswave.base.clock import SYSTEM
from elaswave.base.log import log
from elaswave.base.unpickling import RestrictedUnpickler
from elaswave.errors import ConfigError, NotElastic
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.streams import REPORT_EVERY, Stream
from elaswave.state import states

STATE_BYTES_MAX = 64 << 20  # of a loader's state, which has the rest of a document
REPORT_BYTES_MAX = 256 << 10  # of the compressed states that a worker reports in a step; the rest waits
SHARED_BYTES_MAX = states.SKELETON_BYTES_MAX * 3 // 8
"""Size limit of the compressed states of all loaders together. A new worker gets them in one message, with as much
again that is on its way."""
SIZE_KEY = "world_size"  # in a checkpoint, the number of loaders
Bookmark = tuple[int, str | None]  # batches that a loader has read, and its state then; None for a new loader


class Piece(NamedTuple):
    """A part of a bookmark's text."""

    batches_read: int
    checksum: int  # of the whole text: two workers may report the same loader
    start: int
    text: str
    is_last: bool


class Reader:
    """The loader of one rank, opened at a bookmark."""

    def __init__(self, loader: Any, bookmark: Bookmark) -> None:
        """Resume one rank's data loader from `bookmark`: the number of batches read, and the encoded loader state."""
        self.loader = loader
        self.batches_read, text = bookmark
        self.has_ended = False
        if text is not None:
            StatefulDataLoader.load_state_dict(loader, _decoded(text))
        self._batches = iter(loader)

    def read(self) -> Any:
        """Return the next batch; None when the data has ended."""
        batch = None if self.has_ended else next(self._batches, None)
        self.has_ended = batch is None
        self.batches_read += 1
        return batch

    def bookmark(self) -> tuple[int, str]:
        """Return the number of batches read, and the loader's state as text.

        This avoids torchtitan's own `state_dict`, which pickles: workers must not exchange pickles.
        """
        return self.batches_read, _encoded(StatefulDataLoader.state_dict(self.loader))


class RankStream(Stream, IterableDataset):
    """The loaders of all data-parallel ranks, as one stream whose batches are read by number.

    Every few steps, workers tell each other the states of their loaders; one that takes over reads on from there.

    Args:
        build: makes the loader of a rank, given that rank and the number of all.

    Attributes:
        bookmarks: each loader's bookmark, by rank; under `_partial_key`, the beginning of one whose further pieces have
            yet to come.
        loading_s: time spent reading, until the trainer resets it.
    """

    def __init__(self, build: Callable[[int, int], Any], num_loaders: int) -> None:
        """Combine the loaders of `num_loaders` data-parallel ranks into one stream; `build(rank, ranks)` makes each."""
        super().__init__()
        self._build = build
        self.num_loaders = num_loaders
        self.bookmarks = dict[str, Any]()
        self.loading_s = 0.0
        self._readers = dict[int, Reader]()
        self._unsent = dict[str, Piece]()  # by rank, the loader states that are still to be reported, in order
        self._arriving = set[str]()  # the ranks of whose state a piece arrived in the last step
        self._oversized_at = dict[int, int]()  # by rank, the batches read when its state was last too large to share

    def __iter__(self) -> Iterator[Any]:
        raise NotImplementedError("its batches are read by number")

    def get(self, position: BatchPosition) -> Any:
        """Return the batch at a position; None after the end of its loader's data.

        Every few steps this also queues that loader's state for the other workers, which read on from it after a
        failure.
        """
        if position not in self._batches:
            began_s = SYSTEM.monotonic()
            count, rank = divmod(position[1], self.num_loaders)  # a position is (epoch, batch)
            reader = self._reader_at(rank, count)
            is_due = count - max(self._bookmark_of(rank)[0], self._oversized_at.get(rank, 0)) >= REPORT_EVERY
            is_due &= str(rank) not in self._unsent and str(rank) not in self._arriving
            # A state from within a step would be too late if that step is computed again.
            if is_due and count == self.batches_before(rank, self._first_of_step[1]) and not reader.has_ended:
                self._offer(rank, *reader.bookmark())
            self._batches[position] = reader.read()
            self.loading_s += SYSTEM.monotonic() - began_s
        return self._batches[position]

    def _offer(self, rank: int, count: int, text: str) -> None:
        """Queue a loader's state to be sent to the other workers, unless it is too large; then warn once.

        `text` is the state of the loader of `rank` after `count` batches.
        """
        limit = max(REPORT_BYTES_MAX, SHARED_BYTES_MAX // self.num_loaders)
        if len(text) <= limit:
            self._unsent[str(rank)] = Piece(count, zlib.crc32(text.encode()), 0, text, is_last=True)
            return
        if not self._oversized_at:
            log.warning(
                f"the loader of rank {rank} has a state of more than {limit >> 10} KiB, which is not shared: after a "
                "failure its data is read again from the last smaller state; buffer less"
            )
        self._oversized_at[rank] = count

    def any_batch(self) -> Any:
        """Return the first batch, for a worker that has no data left and must compute with the others all the same."""
        batch = Reader(self._build(0, self.num_loaders), (0, None)).read()
        if batch is None:
            raise ConfigError("dataloader", f"rank 0 of {self.num_loaders}", "has no batch; check the data set")
        return batch

    def batches_before(self, rank: int, number: int) -> int:
        """Return how many of the batches before batch `number` are from the loader of a rank."""
        return len(range(rank, number, self.num_loaders))

    def _bookmark_of(self, rank: int) -> Bookmark:
        return self.bookmarks.get(str(rank), (0, None))

    def _reader_at(self, rank: int, count: int) -> Reader:
        """Return a rank's loader after `count` batches; if needed, reopen it at its last shared state."""
        reader = self._readers.get(rank)
        if reader is None or reader.batches_read > count:
            reader = self._readers[rank] = Reader(self._build(rank, self.num_loaders), self._bookmark_of(rank))
        while reader.batches_read < count:
            reader.read()
        assert reader.batches_read == count, "a bookmark is never ahead of its step"
        return reader

    def begin_step(self, position: BatchPosition, *, keeps_last: bool = False) -> None:
        """Begin a step, and close the loaders that other workers have taken over."""
        super().begin_step(position, keeps_last=keeps_last)
        self._readers = {
            rank: reader for rank, reader in self._readers.items() if reader.batches_read >= self._bookmark_of(rank)[0]
        }

    def close(self) -> None:
        self._readers = {}

    def report(self, *, is_first: bool = True) -> Any:
        """Return the pieces of loader states to send in this step, by rank, or None.

        A large state takes several steps.
        """
        pieces = dict[str, Piece]()
        bytes_left = REPORT_BYTES_MAX
        for rank, state in self._unsent.items():
            received = self._received_of(rank, state)
            if bytes_left and received is not None:
                start = len(received)
                text = state.text[start : start + bytes_left]
                pieces[rank] = state._replace(start=start, text=text, is_last=start + bytes_left >= len(state.text))
                bytes_left -= len(text)
        return pieces or None

    def learn(self, reports: Sequence[Any]) -> None:
        """Add the chunks of loader states that all workers have sent, and stop sending states that are complete."""
        self._arriving = set()
        for report in filter(None, reports):
            for rank, fields in report.items():
                self._add_piece(rank, Piece(*fields))
        self._unsent = {
            rank: state for rank, state in self._unsent.items() if self._received_of(rank, state) is not None
        }

    def _received_of(self, rank: str, piece: Piece) -> str | None:
        """Return the beginning of a loader's state that all workers have received, given any `piece` of that state.

        Returns None if nothing more of it is needed: it has arrived completely, or another state has overtaken it.
        """
        count, checksum, text = self.bookmarks.get(_partial_key(rank), (self._bookmark_of(int(rank))[0], None, ""))
        if (count, checksum) == (piece.batches_read, piece.checksum):
            return text
        return "" if piece.batches_read > count else None

    def _add_piece(self, rank: str, piece: Piece) -> None:
        """Append a received chunk to a loader's serialized state; the last chunk makes that the rank's resume point.

        A piece that doesn't continue that text is ignored.
        """
        received = self._received_of(rank, piece)
        if received is None or len(received) != piece.start:
            return
        self._arriving.add(rank)
        if piece.is_last:
            self.bookmarks.pop(_partial_key(rank), None)
            self.bookmarks[rank] = piece.batches_read, received + piece.text
        else:
            self.bookmarks[_partial_key(rank)] = piece.batches_read, piece.checksum, received + piece.text

    def resume(self, bookmarks: Any) -> None:
        self.bookmarks = bookmarks
        self._unsent = {}
        self._arriving = set()

    # -- in torchtitan's checkpoints -----------------------------------------------------------------------------

    def stored(self, ranks: Iterable[int], number: int) -> dict[str, Any]:
        """Return the loader states that these ranks of torchtitan would save before batch `number`."""
        state: dict[str, Any] = {SIZE_KEY: self.num_loaders}
        for rank in ranks:
            state |= self._reader_at(rank, self.batches_before(rank, number)).loader.state_dict()
        return state

    def template(self) -> dict[str, Any]:
        """Return empty entries for the loaders of all ranks, for a checkpoint to fill."""
        return {f"dp_rank_{rank}": b"" for rank in range(self.num_loaders)}

    def start_at(self, number: int, stored: Mapping[str, bytes | None]) -> None:
        """Continue at a batch with what a checkpoint has put into the `template`, or else with new loaders."""
        for rank, key in enumerate(self.template()):
            data = stored.get(key)
            text = _encoded(RestrictedUnpickler(io.BytesIO(data)).load()) if data else None
            self.bookmarks[str(rank)] = self.batches_before(rank, number), text


def _partial_key(rank: str) -> str:
    """Return the key in `bookmarks` for a rank's loader state of which only a part has arrived."""
    return f"{rank} in part"


def _encoded(state: Any) -> str:
    """Return a loader's state as compressed text for other workers, without pickling; raise NotElastic if too large."""
    states.storable(state, "dataloader.state_dict()")  # names what can't be sent
    text = states.as_text(state, STATE_BYTES_MAX)
    if text is None:
        reason = f"has a state of more than {STATE_BYTES_MAX >> 20} MB, which workers can't hand over"
        raise NotElastic("dataloader", "state_dict()", reason, "buffer less")
    return base64.b64encode(zlib.compress(text.encode())).decode()


def _decoded(text: str) -> Any:
    return states.from_text(zlib.decompressobj().decompress(base64.b64decode(text), STATE_BYTES_MAX).decode())
