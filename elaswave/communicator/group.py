"""A group: chooses the algorithm of each collective. Sums are taken in order of rank."""

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial

import numpy as np
import torch

from elaswave.communicator import collectives, small_collectives
from elaswave.communicator.channel import Channel, GroupSpec
from elaswave.communicator.spans import Spans, byte_spans, equal_spans, flat, gather, scatter, size_of

SMALL_BYTES_MAX = 32 << 10  # up to this size, tensors follow the tree
TREE_BYTES_MAX = 16 << 20  # the same in a large group, where other ways need more links
IN_PLACE_BYTES_MIN = 1 << 20
"""Below this size, the three rounds of an in-place collective take longer than the copies that they save."""


class Group(Channel):
    """A channel with collectives."""

    def edit(self, epoch: int, spec: GroupSpec) -> None:
        self._has_full_mesh = False
        self._can_read_in_place: bool | None = None
        super().edit(epoch, spec)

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
    def reducing(self, x: torch.Tensor, blocks: Sequence[Spans | None]) -> Generator[Callable[[torch.Tensor], None]]:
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
    def exposing(self, tensors: Sequence[torch.Tensor | None]) -> Generator[collectives.ExposedTensors | None]:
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
