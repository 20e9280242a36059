"""Large collectives of a group: in pieces through sockets, or read in place."""

from array import array
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain

import numpy as np
import torch

from elaswave.communicator.channel import Channel
from elaswave.communicator.inbox import PendingMessage
from elaswave.communicator.link import Transfer, address_of
from elaswave.communicator.small_collectives import checked, exchange_notes
from elaswave.communicator.spans import add, byte_spans, equal_spans, gather, pieces, scatter, size_of

ADDRESS_BYTES = 8
PIECE_BYTES = 1 << 20
PIECES_AHEAD = 2  # how many pieces a member sends ahead of those that it has summed
BUFFERS_PER_MEMBER = 2 * PIECES_AHEAD + 1
ROUND_BYTES = 4 << 20  # total size of one piece of every member
ALIGN_BYTES = 64


def _other_ranks(group: Channel) -> list[int]:
    """Return the other ranks, starting after this one, so that not all send to the same member at once."""
    return [(group.rank + i) % group.size for i in range(1, group.size)]


def broadcast(group: Channel, data: np.ndarray, src: int) -> None:
    """Send `data` from member `src` to all others. In a large group it follows the tree, whose links exist."""
    tag = group.next_tag()
    communicator = group.communicator
    if group.is_large:
        sender = None if group.rank == src else group.position.towards(src)
        receivers = [rank for rank in group.position.neighbours if rank != sender]
    else:
        sender, receivers = (None, _other_ranks(group)) if group.rank == src else (src, [])
    if sender is not None:
        group.wait([communicator.inbox.post(group.key(sender, tag), data)])
    group.wait([communicator.outbox.start(group.key(rank, tag), data) for rank in receivers])


def reduce_scatter(
    group: Channel, source: np.ndarray, out: np.ndarray, byte_ranges: list[np.ndarray], dtype: torch.dtype
) -> None:
    """Sum this member's spans of `source` over all members into `out`.

    Every member sends each other member its part in pieces, and sums each piece as soon as all have sent it.

    `byte_ranges` has each member's spans, as byte ranges.
    """
    runs = [pieces(member_ranges, _piece_bytes(group)) for member_ranges in byte_ranges]
    exchange = PieceExchange(group, source, runs, out)
    offset = 0
    for number, run in enumerate(runs[group.rank]):
        size = size_of(run)
        add(exchange.take(number), out[offset : offset + size], dtype)
        offset += size
    exchange.finish()


def all_gather(group: Channel, source: np.ndarray, out: np.ndarray, byte_ranges: list[np.ndarray]) -> None:
    """Gather all members' parts into `out`, with every member sending its part to all others.

    `byte_ranges` has, by rank, the byte ranges of `out` that a member's part fills. They are received in place.
    """
    tag = group.next_tag()
    communicator = group.communicator
    receiving = []
    for rank in _other_ranks(group):
        for run in pieces(byte_ranges[rank], PIECE_BYTES):
            for start, stop in run.tolist():
                receiving.append(communicator.inbox.post(group.key(rank, tag), out[start:stop]))
    sending = []
    offset = 0
    for run in pieces(byte_ranges[group.rank], PIECE_BYTES):
        for start, stop in run.tolist():
            part = source[offset : offset + stop - start]
            sending += [communicator.outbox.start(group.key(rank, tag), part) for rank in _other_ranks(group)]
            out[start:stop] = part
            offset += stop - start
    group.wait([*receiving, *sending])


def all_gather_in_ring(group: Channel, source: np.ndarray, out: np.ndarray, byte_ranges: list[np.ndarray]) -> None:
    """Gather all members' parts into `out`, with every member passing the parts on to the next one.

    That sends as many bytes as `all_gather`, over two links.
    """
    tag = group.next_tag()
    communicator = group.communicator
    previous = group.key((group.rank - 1) % group.size, tag)
    following = group.key((group.rank + 1) % group.size, tag)
    scatter(source, byte_ranges[group.rank], out)
    # `parts[hops]` belongs to the member so many places back; each is passed on once it has arrived.
    parts = [[out[start:stop] for start, stop in byte_ranges[group.rank - hops].tolist()] for hops in range(group.size)]
    receiving = [[communicator.inbox.post(previous, span) for span in part] for part in parts[1:]]
    for part, next_part in zip(parts[:-1], receiving, strict=True):
        group.wait([*(communicator.outbox.start(following, span) for span in part), *next_part])


def all_reduce_large(group: Channel, source: np.ndarray, out: np.ndarray, dtype: torch.dtype) -> None:
    """Sum a large tensor over all members into `out`, through sockets.

    Every member sums a slice in pieces, and sends each piece of the sum while the next one arrives.

    `out` may be `source`: a member sends a piece of the sum only after it has received the data that the piece
    overwrites.
    """
    width = torch.empty(0, dtype=dtype).element_size()
    byte_ranges = byte_spans(equal_spans(len(out) // width, group.size), width)
    runs = [pieces(member_ranges, _piece_bytes(group)) for member_ranges in byte_ranges]
    tag = group.next_tag()
    communicator = group.communicator
    receiving = [
        communicator.inbox.post(group.key(rank, tag), out[start:stop])
        for rank in _other_ranks(group)
        for run in runs[rank]
        for start, stop in run.tolist()
    ]
    sending: deque[PendingMessage] = deque()
    exchange = PieceExchange(group, source, runs, out)
    for number, run in enumerate(runs[group.rank]):
        start, stop = run.tolist()[0]
        summed = out[start:stop]
        add(exchange.take(number), summed, dtype)
        sending.extend(communicator.outbox.start(group.key(rank, tag), summed) for rank in _other_ranks(group))
    exchange.finish()
    group.wait([*receiving, *sending])


def _piece_bytes(group: Channel) -> int:
    """Return the piece size, which is the same on all members; one piece of every member fits into the cache."""
    return min(PIECE_BYTES, ROUND_BYTES // (group.size * ALIGN_BYTES) * ALIGN_BYTES)


class PieceExchange:
    """Exchanges pieces among all members, a few at a time, so that each can sum its own share.

    A member sends piece i + `PIECES_AHEAD` when it has summed piece i, for which it needed piece i of all others. So no
    member is more than `PIECES_AHEAD` behind another, and with `BUFFERS_PER_MEMBER` every piece finds a posted receive,
    as long as all shares have the same size. Other pieces are kept until their receive is posted.
    """

    def __init__(
        self, group: Channel, source: np.ndarray, runs: Sequence[Sequence[np.ndarray]], out: np.ndarray
    ) -> None:
        """Post the first receives, and send the first pieces.

        `runs` has, by rank, the pieces of `source` that the member sums, each as byte ranges. `out` is where the caller
        puts the sums; it may overlap `source`.
        """
        self._group = group
        self._source = source
        self._runs = runs
        self._tag = group.next_tag()
        self._other_ranks = _other_ranks(group)
        self._local_runs = runs[group.rank]
        self._is_overwritten = group.rank > 0 and np.may_share_memory(source, out)  # a sum may replace its first part
        self._buffer_bytes = max((size_of(run) for run in self._local_runs), default=0)
        self._posted: deque[tuple[list[PendingMessage], list[np.ndarray]]] = deque()
        self._sending: deque[PendingMessage] = deque()
        self._scratch = group.communicator.scratch(self._buffer_bytes * len(self._other_ranks) * BUFFERS_PER_MEMBER)
        for number in range(min(BUFFERS_PER_MEMBER, len(self._local_runs))):
            self._post(number)
        for number in range(PIECES_AHEAD):
            self._send(number)

    def take(self, number: int) -> list[np.ndarray]:
        """Wait for all members' values of piece `number` of this member's share, and return them in order of rank.

        They are valid until the next call.
        """
        if number:
            self._post(number - 1 + BUFFERS_PER_MEMBER)  # reuses the buffers of the previous piece
        self._send(number + PIECES_AHEAD)
        handles, parts = self._posted.popleft()
        self._group.wait(handles)
        local_piece = piece_of(self._source, self._local_runs[number])
        parts.insert(self._group.rank, local_piece.copy() if self._is_overwritten else local_piece)
        return parts

    def finish(self) -> None:
        """Send the pieces that members with larger shares still need, and wait for all sends."""
        for number in range(len(self._local_runs) + PIECES_AHEAD, max(map(len, self._runs))):
            self._send(number)
        self._group.wait(self._sending)

    def _post(self, number: int) -> None:
        """Begin to receive all peers' values of piece `number` of this member's share, into reused buffers."""
        if number >= len(self._local_runs):
            return
        group = self._group
        size = size_of(self._local_runs[number])
        first = number % BUFFERS_PER_MEMBER * len(self._other_ranks) * self._buffer_bytes
        parts = [self._scratch[first + at * self._buffer_bytes :][:size] for at in range(len(self._other_ranks))]
        ranks = zip(group.peer_ranks, parts, strict=True)
        handles: list[PendingMessage] = [
            group.communicator.inbox.post(group.key(rank, self._tag), part) for rank, part in ranks
        ]
        self._posted.append((handles, parts))

    def _send(self, number: int) -> None:
        """Begin to send each peer this member's values of piece `number` of that peer's share."""
        group = self._group
        while self._sending and self._sending[0].done:
            self._sending.popleft()
        for rank in self._other_ranks:
            if number < len(self._runs[rank]):
                piece = piece_of(self._source, self._runs[rank][number])
                self._sending.append(group.communicator.outbox.start(group.key(rank, self._tag), piece))


def piece_of(source: np.ndarray, run: np.ndarray) -> np.ndarray:
    """Return the bytes of a run of spans as one array: a view for a single span, or else a copy."""
    spans = run.tolist()
    if len(spans) == 1:
        return source[spans[0][0] : spans[0][1]]
    copy = np.empty(size_of(run), np.uint8)
    gather(source, run, copy)
    return copy


BLOCK_BYTES = 256 << 10  # size of the blocks that are read from each member and summed, small enough for the cache

Addresses = Mapping[str, int]  # by worker id, the address of its tensor in its own memory


@contextmanager
def opened_for_reading(group: Channel, address: int) -> Generator[Addresses]:
    """Let all members read this one's tensor at `address` until all have left the block; yields their addresses.

    The last round confirms that no tensor changed before all members had read it. A member that is interrupted doesn't
    reach that round, so the others are interrupted, too, and never use a half-overwritten tensor.
    The peers read by cross-memory attach, so all must be on this host.
    """
    yield _exchange_addresses(group, address)
    for _ in range(2):
        meet(group)


def meet(group: Channel, number: int = 0) -> list[int]:
    """Run a barrier in which each member passes a number, and return the numbers of the others."""
    notes = exchange_notes(
        group, group.next_tag(), number.to_bytes(ADDRESS_BYTES), receivers=group.peer_ranks, senders=group.peer_ranks
    )
    return [int.from_bytes(checked(group, note, ADDRESS_BYTES)) for note in notes]


def _exchange_addresses(group: Channel, address: int) -> Addresses:
    """Tell all peers a memory address, and return theirs by worker id. This is also a barrier."""
    return dict(zip(group.peers, meet(group, address), strict=True))


def reduce_in_place(
    group: Channel,
    source: np.ndarray,
    addresses: Addresses,
    out: np.ndarray,
    local_spans: np.ndarray,
    dtype: torch.dtype,
) -> None:
    """Sum this member's part of a tensor over all members into `out`, in order of rank, by reading their memory.

    Args:
        source: the bytes of this member's tensor.
        addresses: where the peers have theirs, from `opened_for_reading`.
        local_spans: the part to sum, as (spans, 2) byte offsets.
    """
    blocks = group.communicator.scratch(BLOCK_BYTES * group.size).reshape(-1, BLOCK_BYTES)
    offset = 0
    for first, last in local_spans.tolist():
        for start in range(first, last, BLOCK_BYTES):
            size = min(BLOCK_BYTES, last - start)
            parts = [block[:size] for block in blocks]
            parts[group.rank] = source[start : start + size]
            for rank, peer in zip(group.peer_ranks, group.peers, strict=True):
                _read(group, rank, addresses[peer] + start, parts[rank])
            add(parts, out[offset : offset + size], dtype)
            offset += size


def all_reduce_in_place(group: Channel, source: np.ndarray, out: np.ndarray, dtype: torch.dtype) -> None:
    """Sum a tensor over all members into `out`, by reading their memory directly.

    Every member sums a slice, and copies those of the others. `out` may be `source`.
    """
    width = torch.empty(0, dtype=dtype).element_size()
    byte_ranges = byte_spans(equal_spans(len(out) // width, group.size), width)
    summed = np.empty(size_of(byte_ranges[group.rank]), np.uint8)
    with opened_for_reading(group, address_of(source)) as addresses:
        reduce_in_place(group, source, addresses, summed, byte_ranges[group.rank], dtype)
        sums = _exchange_addresses(group, address_of(summed))  # now all have read the sources
        scatter(summed, byte_ranges[group.rank], out)
        gather_in_place(group, sums, out, byte_ranges)


def gather_in_place(group: Channel, addresses: Addresses, out: np.ndarray, byte_ranges: Sequence[np.ndarray]) -> None:
    """Copy the peers' parts into `out`, by reading their memory at the `addresses` from `opened_for_reading`.

    `byte_ranges` has each member's place in `out`, as (spans, 2) byte offsets.
    """
    for rank, peer in zip(group.peer_ranks, group.peers, strict=True):
        offset = 0
        for start, stop in byte_ranges[rank].tolist():
            _read(group, rank, addresses[peer] + offset, out[start:stop])
            offset += stop - start


CopyFromMember = Callable[[int, Sequence[Transfer]], None]
Table = list[tuple[int, int]]  # for each tensor its address, and its bytes per element; zeros for None


class ExposedTensors:
    """Flat tensors of all members, the same number of each, which all can read.

    Attributes:
        tables: by rank, where the tensors are in that member's memory.
        copy: copies pieces of the memory of the member with a given rank.
        meet: waits until all members have called it: then their changes so far can be read.
    """

    def __init__(
        self,
        rank: int,
        own_table: array[int],
        addresses: Sequence[int],
        copy: CopyFromMember,
        meet: Callable[[], object],
    ) -> None:
        """Read from each member's memory, at `addresses` by rank, where its tensors are; see `packed_table_of`."""
        self.copy = copy
        self.meet = meet
        self.tables = list[Table]()
        for other, address in enumerate(addresses):
            table = own_table[:]
            if other != rank:
                copy(other, [(address, table.buffer_info()[0], len(table) * table.itemsize)])
            self.tables.append([*zip(table[::2], table[1::2], strict=True)])


def copy_from_member(group: Channel, rank: int, transfers: Sequence[Transfer]) -> None:
    """Copy pieces of a member's memory; raises PeerLost when that can't be read any more."""
    peer = group.members[rank]
    link = group.communicator.links.get(peer)
    if link is None or link.memory is None or not link.memory.copy(transfers):  # wait for the view without it
        what = f"a view without worker {peer}, which has ended"
        group.communicator.wait(lambda: False, what=lambda: what, needs=lambda: (peer,))


def table_of(tensors: Sequence[torch.Tensor | None]) -> Table:
    """Return the address and the element size of each tensor; (0, 0) for None."""
    return [(0, 0) if tensor is None else (tensor.data_ptr(), tensor.itemsize) for tensor in tensors]


def packed_table_of(tensors: Sequence[torch.Tensor | None]) -> array[int]:
    """Return the tensors' addresses and element sizes in one piece of memory, for other members to read."""
    return array("Q", chain.from_iterable(table_of(tensors)))


def _read(group: Channel, rank: int, address: int, out: np.ndarray) -> None:
    copy_from_member(group, rank, [(address, address_of(out), len(out))])
