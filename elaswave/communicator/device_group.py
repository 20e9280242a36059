"""Collectives for tensors on an accelerator, through a group that only transfers host memory.

A side stream copies the next block to pinned memory while one is reduced; the host needs pinned memory for four blocks.
"""

from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate, pairwise

import torch

from elaswave.base.device_copies import HostCopies, pinned, record_event
from elaswave.base.ranges import count
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.group import Group
from elaswave.communicator.spans import Messages, Spans, blocks, collect, equal_spans, spread
from elaswave.communicator.torch_group import NoMemoryAccess, TorchGroup

TRANSFER_BLOCK = 1 << 18  # limit of elements of each member in one block
BLOCK_TOTAL = 1 << 22  # the same, of all members together
SHIFT_BYTES = 8 << 20  # of each tensor in one round of a shift
BUFFERS_PER_DIRECTION = 2  # buffers per direction: one is reduced while the other is copied
_BUFFERS_STILL_IN_USE = list[torch.Tensor]()  # buffers that a device still used when their owner was deleted


def block_elements(num_members: int) -> int:
    """Return how many elements of each member go into one block; it is equal on all members."""
    return max(1, min(TRANSFER_BLOCK, BLOCK_TOTAL // num_members))


class BounceBuffers:
    """Pinned buffers that are used in turn; one is free again when the device has finished its copy."""

    def __init__(self, device: torch.device, communicator: Communicator) -> None:
        """Set up a ring of pinned host buffers, still empty, for copies between the device and the host."""
        self._device = device
        self._communicator = communicator
        self._turn = 0
        self._buffers = [torch.empty(0, dtype=torch.uint8) for _ in range(BUFFERS_PER_DIRECTION)]
        self._copied: list[torch.Event | None] = [None] * BUFFERS_PER_DIRECTION

    def take(self, size: int, dtype: torch.dtype) -> torch.Tensor:
        """Return the next buffer with `size` elements, once the device has finished its last copy with it."""
        turn = (self._turn + 1) % BUFFERS_PER_DIRECTION
        self._turn = turn
        if (copied := self._copied[turn]) is not None:
            self._communicator.await_device(copied)
            self._copied[turn] = None
        num_bytes = size * dtype.itemsize
        if len(self._buffers[turn]) < num_bytes:
            self._buffers[turn] = pinned(num_bytes, torch.uint8, device=self._device)
        return self._buffers[turn][:num_bytes].view(dtype)

    def take_like(self, pieces: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
        """Return the next buffer, cut into pieces of as many bytes as `pieces` have."""
        sizes = [piece.nbytes for piece in pieces]
        return self.take(sum(sizes), torch.uint8).split_with_sizes(sizes)

    def release_after(self, copied: torch.Event) -> None:
        """Keep the buffer that was taken last in use until the event `copied` completes."""
        self._copied[self._turn] = copied

    def __del__(self) -> None:
        """Keep the buffers that the device still uses alive for good, rather than wait for a device that may hang."""
        with suppress(Exception):  # at interpreter exit, or after a device error
            _BUFFERS_STILL_IN_USE.extend(
                buffer
                for buffer, copied in zip(self._buffers, self._copied, strict=True)
                if copied and not copied.query()
            )


class HostStaging:
    """The stream and the pinned memory through which a device's tensors reach the built-in transport, and come back."""

    def __init__(self, device: torch.device, communicator: Communicator) -> None:
        """Set up the copy stream and the pinned buffers that stage a device's tensors for a host-only transport."""
        self.device = device
        self.communicator = communicator
        self.copies = HostCopies(device)
        self.outgoing = BounceBuffers(device, communicator)
        self.incoming = BounceBuffers(device, communicator)


class DeviceGroup(NoMemoryAccess):
    """The collectives of `Group`, for tensors on an accelerator; reductions can also write to host memory."""

    def __init__(self, group: Group | TorchGroup, staging: HostStaging) -> None:
        """Wrap a group that transfers only host memory, so that its collectives take tensors on an accelerator."""
        self._group = group
        self._staging = staging
        self.device = staging.device
        self.rank = group.rank
        self.size = group.size

    @contextmanager
    def reducing(self, x: torch.Tensor, blocks: Sequence[Spans | None]) -> Generator[Callable[[torch.Tensor], None]]:
        """Reduce a device tensor block by block through host memory; see `Group.reducing`.

        A block has at most `block_elements(size)` elements of each member.
        """
        staging = self._staging
        remaining = [spans or equal_spans(x.numel(), self.size) for spans in reversed(blocks)]
        if self.size == 1:
            yield lambda out: self._copy_spans(x, remaining.pop()[0], out)
            return
        in_flight = deque[tuple[torch.Event, torch.Tensor, Spans]]()

        def copy_next() -> None:
            if remaining:
                in_flight.append(self._copy_to_host(x, remaining.pop()))

        def reduce_next(out: torch.Tensor) -> None:
            arrived, on_host, spans = in_flight.popleft()
            staging.communicator.await_device(arrived)
            total = out if out.is_cpu else staging.incoming.take(len(out), out.dtype)
            self._group.reduce_scatter(on_host, total, spans)
            copy_next()
            if total is not out:
                out.copy_(total, non_blocking=True)
                staging.incoming.release_after(record_event(self.device))

        try:
            for _ in range(BUFFERS_PER_DIRECTION):
                copy_next()
            yield reduce_next
        finally:
            staging.copies.join()

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None:
        """Sum a device tensor over the members, and put this member's `spans` in `out`; see `Group.reduce_scatter`."""
        parts = blocks(spans or equal_spans(x.numel(), self.size), block_elements(self.size))
        offset = 0
        with self.reducing(x, parts) as reduce_next:
            for part in parts:
                size = count(part[self.rank])
                reduce_next(out[offset : offset + size])
                offset += size

    def all_gather(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None:
        """Gather all members' parts into a device tensor, in blocks through host memory; see `Group.all_gather`."""
        if self.size == 1:
            spans = spans or equal_spans(out.numel(), 1)
            spread(x, spans[0], out)
            return
        staging = self._staging
        offset = 0
        remaining = blocks(spans or equal_spans(out.numel(), self.size), block_elements(self.size))[::-1]
        in_flight = deque[tuple[torch.Event, torch.Tensor, Spans]]()

        def copy_next() -> None:
            nonlocal offset
            if remaining:
                part = remaining.pop()
                start = offset
                offset += count(part[self.rank])
                arrived, on_host, _ = self._copy_to_host(x, [[(start, offset)]])
                in_flight.append((arrived, on_host, part))

        gathered = 0
        try:
            for _ in range(BUFFERS_PER_DIRECTION):
                copy_next()
            while in_flight:
                arrived, on_host, part = in_flight.popleft()
                staging.communicator.await_device(arrived)
                packed_spans = _packed(part)
                whole = staging.incoming.take(packed_spans[-1][0][1], out.dtype)  # up to the last span's end
                self._group.all_gather(on_host, whole, packed_spans)
                copy_next()
                for rank, (member, ((start, stop),)) in enumerate(zip(part, packed_spans, strict=True)):
                    # This member's own part is still on the device.
                    source = x[gathered:] if rank == self.rank else whole[start:stop]
                    spread(source, member, out)
                staging.incoming.release_after(record_event(self.device))
                gathered += len(on_host)
        finally:
            staging.copies.join()

    def shift(self, sends: Messages, receives: Messages) -> None:
        """Run a batch of sends and receives of device tensors through pinned host memory; see `Group.shift`.

        It works in rounds, each with the next `SHIFT_BYTES` of every tensor.
        """
        staging = self._staging
        longest = max((tensor.nbytes for _, tensor in (*sends, *receives)), default=0)
        try:
            for start in range(0, longest, SHIFT_BYTES):
                sources = _bytes_from(start, sends)
                targets = _bytes_from(start, receives)
                outgoing = staging.outgoing.take_like(sources)
                incoming = staging.incoming.take_like(targets)
                copied = staging.copies.begin(zip(outgoing, sources, strict=True))
                staging.outgoing.release_after(copied)
                staging.communicator.await_device(copied)
                self._group.shift(_with_ranks(outgoing, sends), _with_ranks(incoming, receives))
                for target, on_host in zip(targets, incoming, strict=True):
                    target.copy_(on_host, non_blocking=True)
                staging.incoming.release_after(record_event(self.device))
        finally:
            staging.copies.join()

    def _copy_to_host(self, x: torch.Tensor, spans: Spans) -> tuple[torch.Event, torch.Tensor, Spans]:
        """Begin to copy spans of `x` into a pinned buffer; return the copy's event, the buffer, and the spans in it."""
        packed_spans = _packed(spans)
        on_host = self._staging.outgoing.take(packed_spans[-1][0][1], x.dtype)  # up to the last span's end
        offset = 0
        pairs = list[tuple[torch.Tensor, torch.Tensor]]()
        for start, stop in (span for member in spans for span in member):
            pairs.append((on_host[offset : offset + stop - start], x[start:stop]))
            offset += stop - start
        arrived = self._staging.copies.begin(pairs)
        self._staging.outgoing.release_after(arrived)
        return arrived, on_host, packed_spans

    def _copy_spans(self, x: torch.Tensor, spans: Sequence[tuple[int, int]], out: torch.Tensor) -> None:
        """Concatenate spans of a device tensor into `out`, which is all that a reduction does with one member."""
        if out.is_cpu:
            self._staging.communicator.await_device(record_event(self.device))
        collect(x, spans, out)


def _bytes_from(start: int, messages: Messages) -> list[torch.Tensor]:
    """Return what one round of a shift transfers: up to `SHIFT_BYTES` of each tensor, from byte `start` on."""
    return [tensor.view(-1).view(torch.uint8)[start : start + SHIFT_BYTES] for _, tensor in messages]


def _with_ranks(tensors: Sequence[torch.Tensor], messages: Messages) -> Messages:
    """Return the messages with these tensors in place of their own."""
    return [(rank, tensor) for (rank, _), tensor in zip(messages, tensors, strict=True)]


def _packed(spans: Spans) -> list[list[tuple[int, int]]]:
    """Return each member's single span in a buffer that holds the members' elements one after another."""
    bounds = list(accumulate(map(count, spans), initial=0))
    return [[bound] for bound in pairwise(bounds)]
