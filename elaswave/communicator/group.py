"""A group: an ordered set of members with an epoch. It owns no connection, so an edit only replaces these fields.

Sums are taken in order of rank.
"""

import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch

from elaswave.base.device import CPU
from elaswave.communicator import collectives, small_collectives, tree
from elaswave.communicator.inbox import Key, PendingMessage
from elaswave.communicator.spans import Messages, Spans, byte_spans, equal_spans, flat, gather, scatter, size_of

if TYPE_CHECKING:
    from elaswave.communicator.dynamic import Communicator

TAG_MAX = (1 << 31) - 1
COLLECTIVE_TAG_BIT = 1 << 31
SHIFT_TAG = 0x5A0F
SMALL_BYTES_MAX = 32 << 10  # up to this size, tensors follow the tree
TREE_BYTES_MAX = 16 << 20  # the same in a large group, where other ways need more links
IN_PLACE_BYTES_MIN = 1 << 20
"""Below this size, the three rounds of an in-place collective take longer than the copies that they save."""


@dataclass(frozen=True, slots=True)
class GroupSpec:
    members: tuple[str, ...]  # worker ids, in order of rank


class Group:
    """Collectives and messages among the members of a group, of which this worker is number `rank` of `size`.

    All tensors must be contiguous CPU tensors. Every call raises PeerLost as soon as a newer view arrives, and
    DeadlineExceeded after the communicator's timeout.
    """

    device = CPU

    def __init__(self, communicator: "Communicator", name: str, epoch: int, spec: GroupSpec) -> None:
        """Create a named group for collectives with the members in `spec`; `epoch` numbers that membership."""
        self.communicator = communicator
        self.name = name
        self.id = zlib.crc32(name.encode())
        self.spec = GroupSpec(())
        self.edit(epoch, spec)

    def edit(self, epoch: int, spec: GroupSpec) -> None:
        """Move the group to the view `epoch`, with the members of `spec`; the count of its collectives starts anew."""
        self.epoch = epoch
        self._sequence = 0
        self._has_full_mesh = False
        self._can_read_in_place: bool | None = None
        if spec == self.spec:
            return
        self.spec = spec
        self.members = spec.members
        members = spec.members
        self.rank = members.index(self.communicator.worker_id)
        self.size = len(members)
        self.peers = members[: self.rank] + members[self.rank + 1 :]
        self.position = tree.position_of(self.rank, self.size)
        self.is_large = tree.is_large(self.size)

    @property
    def peer_ranks(self) -> list[int]:
        return [rank for rank in range(self.size) if rank != self.rank]

    @property
    def neighbour_ranks(self) -> list[int]:
        """The ranks with which this member always has links: tree neighbours in a large group, or else all peers."""
        return self.position.neighbours if self.is_large else self.peer_ranks

    def key(self, rank: int, tag: int) -> Key:
        """Return the key by which inbox and outbox match the messages of a tag to or from the member `rank`."""
        return self.members[rank], self.id, self.epoch, tag

    def next_tag(self) -> int:
        """Return the tag for the next round of a collective; all members count the same rounds."""
        self._sequence = (self._sequence + 1) & TAG_MAX
        return COLLECTIVE_TAG_BIT | self._sequence

    def isend(self, tensor: torch.Tensor, dst: int, tag: int = 0, *, low_priority: bool = False) -> PendingMessage:
        """Begin to send to a member; the tensor must not change until the handle is done.

        Messages of one tag arrive in order. With `low_priority`, which must be the same for all messages of a tag,
        those of other tags may overtake them.
        """
        return self.communicator.outbox.start(
            self.key(dst, self._checked_user_tag(tag)), flat(tensor), low_priority=low_priority
        )

    def irecv(self, tensor: torch.Tensor, src: int, tag: int = 0) -> PendingMessage:
        """Begin to receive from a member; shape and dtype must be those of the sent tensor."""
        return self.communicator.inbox.post(self.key(src, self._checked_user_tag(tag)), flat(tensor))

    def poll(self) -> None:
        self.communicator.poll()

    def wait(self, handles: PendingMessage | Sequence[PendingMessage]) -> None:
        collectives.wait(self, [handles] if isinstance(handles, PendingMessage) else handles)

    def send(self, tensor: torch.Tensor, dst: int, tag: int = 0) -> None:
        self.wait(self.isend(tensor, dst, tag))

    def recv(self, tensor: torch.Tensor, src: int, tag: int = 0) -> None:
        self.wait(self.irecv(tensor, src, tag))

    def shift(self, sends: Messages, receives: Messages) -> None:
        """Run a batch of sends and receives, as `batch_isend_irecv` does; in a process group, all members call this.

        Tensors between the same two members arrive in order. Each has the size and dtype of the one that it fills.
        """
        receiving = [self.irecv(tensor, rank, SHIFT_TAG) for rank, tensor in receives if tensor.numel()]
        sending = [self.isend(tensor, rank, SHIFT_TAG) for rank, tensor in sends if tensor.numel()]
        self.wait([*receiving, *sending])

    def _checked_user_tag(self, tag: int) -> int:
        if not 0 <= tag <= TAG_MAX:
            raise ValueError(f"tag = {tag}: use 0 to {TAG_MAX}")
        return tag

    def all_reduce(self, x: torch.Tensor, out: torch.Tensor | None = None) -> None:
        """Sum `x` over all members into `out`, by default into `x`, whose value is then lost at an interrupt."""
        source = flat(x)
        dtype = x.dtype
        result = source if out is None else flat(out)
        if len(source) != len(result):
            raise ValueError(f"group {self.name}: tensors of different sizes cannot be added")
        if self.size == 1:
            result[:] = source
        elif self._avoids_full_mesh(len(result)) and not (dtype.is_floating_point or dtype.is_complex):
            small_collectives.all_reduce_integers(self, source, result, dtype)
        elif len(result) <= SMALL_BYTES_MAX or self._avoids_full_mesh(len(result) * self.size):
            small_collectives.all_reduce_in_order(self, source, result, dtype)
        elif self._reads_in_place(len(result)):
            collectives.all_reduce_in_place(self, source, result, dtype)
        else:
            collectives.all_reduce_large(self, source, result, dtype)

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None:
        """Sum flat tensors over the members; `out` receives this member's spans of the sum, concatenated.

        `spans`: per member its (start, stop) element ranges of `x`; by default, equal parts.
        """
        with self.reducing(x, [spans]) as reduce_next:
            reduce_next(out)

    @contextmanager
    def reducing(self, x: torch.Tensor, blocks: Sequence[Spans | None]) -> Iterator[Callable[[torch.Tensor], None]]:
        """Reduce one tensor in several parts: yields a function that does the next one, given its `out`.

        `x` must not change until all members have left the `with`; `blocks` has the `spans` of each part, in order.
        """
        source = flat(x)
        remaining = iter(blocks)
        self._has_full_mesh = True
        is_in_place = self._reads_in_place(len(source))
        with collectives.opened_for_reading(self, x.data_ptr()) if is_in_place else nullcontext() as addresses:
            yield lambda out: self._reduce_scatter(x, source, addresses, out, next(remaining))

    @contextmanager
    def exposing(self, tensors: Sequence[torch.Tensor | None]) -> Iterator[collectives.ExposedTensors | None]:
        """Let all members read each other's tensors directly in their memory; yields None when they can't.

        Every member exposes the same number. They must not change until all have left the block, or have called the
        barrier `meet`.
        """
        if self.size > 1 and self._all_can_read():
            table = collectives.packed_table_of(tensors)
            with collectives.opened_for_reading(self, table.buffer_info()[0]) as addresses:
                table_addresses = [addresses.get(member, 0) for member in self.members]
                yield collectives.ExposedTensors(
                    self.rank,
                    table,
                    table_addresses,
                    partial(collectives.copy_from_member, self),
                    partial(collectives.meet, self),
                )
        else:
            yield None

    def _reduce_scatter(
        self,
        x: torch.Tensor,
        source: np.ndarray,
        addresses: collectives.Addresses | None,
        out: torch.Tensor,
        spans: Spans | None,
    ) -> None:
        """Sum this member's `spans` of `x` over all members into `out`, as one part of `reducing`.

        `source` is `x` as bytes. With `addresses`, the peers' tensors are read in their memory; otherwise they travel
        through sockets.
        """
        result = flat(out)
        byte_ranges = self._checked_byte_spans(x.numel(), x.element_size(), spans, len(result))
        if self.size == 1:
            gather(source, byte_ranges[0], result)
        elif addresses is not None:
            collectives.reduce_in_place(self, source, addresses, result, byte_ranges[self.rank], x.dtype)
        else:
            collectives.reduce_scatter(self, source, result, byte_ranges, x.dtype)

    def _avoids_full_mesh(self, num_bytes: int) -> bool:
        """Return whether a collective of this size follows the tree, so that a large group needs no further links.

        A group that has needed a full mesh before keeps using it, as all its links work at once.
        """
        return self.is_large and num_bytes <= TREE_BYTES_MAX and not self._has_full_mesh

    def _reads_in_place(self, num_bytes: int) -> bool:
        """Return whether a collective of this size reads the peers' memory directly, in place of using sockets."""
        return self.size > 1 and num_bytes >= IN_PLACE_BYTES_MIN and self._all_can_read()

    def _all_can_read(self) -> bool:
        """Return whether all members can read each other's memory; they agree on it once in an epoch."""
        if self._can_read_in_place is None:
            are_on_one_host = all(map(self.communicator.is_on_this_host, self.peers))  # the same on all members
            self._can_read_in_place = are_on_one_host and small_collectives.agree(self, self._can_read_all())
            self._has_full_mesh |= are_on_one_host
        return self._can_read_in_place

    def _can_read_all(self) -> bool:
        """Return whether this member can read the memory of all its peers, after waiting for their links."""
        self.communicator.await_links(self.peers)
        return all(
            link is not None and link.memory is not None for link in map(self.communicator.links.get, self.peers)
        )

    def all_gather(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None:
        """Collect every member's part, its concatenated `spans` of the flat `out`; see `reduce_scatter`."""
        source = flat(x)
        result = flat(out)
        byte_ranges = self._checked_byte_spans(out.numel(), out.element_size(), spans, len(source))
        if self.size == 1:
            scatter(source, byte_ranges[0], result)
        elif len(result) <= SMALL_BYTES_MAX or self._avoids_full_mesh(len(result)):
            small_collectives.all_gather(self, source, result, byte_ranges)
        elif self._reads_in_place(len(result)):
            with collectives.opened_for_reading(self, x.data_ptr()) as addresses:
                scatter(source, byte_ranges[self.rank], result)
                collectives.gather_in_place(self, addresses, result, byte_ranges)
        elif self.is_large and not self._has_full_mesh:
            collectives.all_gather_in_ring(self, source, result, byte_ranges)
        else:
            collectives.all_gather(self, source, result, byte_ranges)

    def reduce_bytes(self, value: bytes, merge: small_collectives.Merge) -> bytes:
        """Merge the members' values, whose lengths may differ, and return the result on all members. Collective.

        `merge` gets the values of consecutive members or subtrees, and whether these are the whole group.
        """
        return small_collectives.reduce_bytes(self, value, merge)

    def exchange_notes(self, note: bytes, receivers: Sequence[int], senders: Sequence[int]) -> list[bytes]:
        """Send bytes to some members, and return those of others; all members call this."""
        return small_collectives.exchange_notes(self, self.next_tag(), note, receivers=receivers, senders=senders)

    def pass_along(self, note: bytes) -> bytes:
        """Send a few bytes to the next member in a ring; returns those of the previous one."""
        if self.size == 1:
            return note
        return self.exchange_notes(note, [(self.rank + 1) % self.size], [(self.rank - 1) % self.size])[0]

    def _checked_byte_spans(
        self, num_elements: int, element_size: int, spans: Spans | None, own_bytes: int
    ) -> list[np.ndarray]:
        """Return each member's spans of a tensor as byte offsets; without `spans`, the members get equal parts.

        Raises ValueError unless there are spans for each member, and this member's add up to `own_bytes`.
        """
        byte_ranges = byte_spans(equal_spans(num_elements, self.size) if spans is None else spans, element_size)
        if len(byte_ranges) != self.size:
            raise ValueError(f"group {self.name}: got spans for {len(byte_ranges)} members, but it has {self.size}")
        span_bytes = size_of(byte_ranges[self.rank])
        if span_bytes != own_bytes:
            raise ValueError(f"group {self.name}: this member's spans have {span_bytes} bytes, its tensor {own_bytes}")
        return byte_ranges

    def broadcast(self, x: torch.Tensor, src: int = 0) -> None:
        collectives.broadcast(self, flat(x), src)

    def barrier(self) -> None:
        small_collectives.agree(self, True)
