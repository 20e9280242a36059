"""Copies a snapshot from the device to the workers that hold it, chunk by chunk, while the device may compute.

Only the stream that computes reads the script's tensors: it copies each chunk into a staging buffer (a stage), and
other streams take it from there. So nothing races with a write of the script, and the digest of the stages is that of
the bytes that arrive.

The stages take 2 to 4 % of a shard of several gigabytes.
"""

from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from typing import TYPE_CHECKING, NamedTuple

import torch

from elaswave.base.allocation import scratch
from elaswave.base.device_copies import PendingRead, copy_in_pieces
from elaswave.base.ranges import Ranges
from elaswave.engines.sharded.flat_shards import largest_shard
from elaswave.engines.sharded.shard_versions import ShardVersion, words_of
from elaswave.state.numerics.digests import Digests

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine

CHUNKS_MAX = 96  # with two copies on other nodes, the stages take 4 % of a shard
CHUNKS_MIN = 32
LARGE_BYTES = 16 << 20  # the launches for a smaller chunk take about as long as its copy
CHUNK_BYTES_MIN = 64 << 10
ALIGNMENT = 16  # in bytes; no chunk ends within a word of the digest
NUM_STAGES = 2  # one is filled while the other is emptied


class Slice(NamedTuple):
    """A range of words in the `piece` with this number. `position`: that of its first word in the whole state."""

    piece: int
    start: int
    stop: int
    position: int


def chunk_bytes_for(largest_bytes: int) -> int:
    """Return the size of a chunk in bytes. It is the same for all shards, so that senders and receivers cut alike."""
    num_chunks = min(CHUNKS_MAX, max(CHUNKS_MIN, largest_bytes // LARGE_BYTES))
    return max(CHUNK_BYTES_MIN, ALIGNMENT * -(-largest_bytes // (num_chunks * ALIGNMENT)))


@lru_cache(maxsize=2)
def chunks_of(ranges: Ranges, size: int) -> list[list[Slice]]:
    """Cut a flat shard, which has a piece for each of these ranges, after every `size` words."""
    chunks = list[list[Slice]]()
    room = 0
    for piece, (first, stop) in enumerate(ranges):
        position = first
        while position < stop:
            if not room:
                chunks.append([])
                room = size
            length = min(room, stop - position)
            chunks[-1].append(Slice(piece, position - first, position - first + length, position))
            position += length
            room -= length
    return chunks


@cache
def _streams(device: torch.device) -> tuple[torch.Stream, torch.Stream]:
    """Return a device's two streams for copies: to the host, and to other nodes."""
    return torch.Stream(device), torch.Stream(device)


class Transit:
    """The copy of one snapshot from the device to the host and to its holders, in chunks.

    All workers call `queue` alike, as its sends share NCCL's queue with the collectives of the batches.

    Args:
        pieces: the pieces of the script's tensors, see `pieces_of`.
        holders: the ranks that get a copy from this worker; None if no worker sends any.
        copies: by owner, the buffers for the copies that this worker gets.
        is_checked: the script runs meanwhile, and may change its tensors.
    """

    def __init__(
        self,
        engine: "ShardedEngine",
        snapshot: ShardVersion,
        pieces: Sequence[torch.Tensor],
        holders: Sequence[int] | None,
        copies: Mapping[int, torch.Tensor],
        *,
        is_checked: bool,
    ) -> None:
        self._engine = engine
        self.snapshot = snapshot
        self._pieces = pieces
        self._holders = holders
        self._copies = copies
        self._digests = Digests(engine.member.communicator.read) if is_checked else None
        self._device = engine.member.device
        self._computing_stream = torch.accelerator.current_stream()
        largest_bytes = largest_shard(snapshot.leaves, snapshot.grid.num_parts)
        self._chunk_bytes = chunk_bytes_for(largest_bytes)
        self._stage_bytes = min(self._chunk_bytes, largest_bytes)
        self.num_chunks = -(-largest_bytes // self._chunk_bytes)
        self._num_queued = 0
        self._word, ranges = words_of(snapshot.leaves, snapshot.grid, snapshot.own_part)
        self._chunks = chunks_of(ranges, self._chunk_bytes // self._word.itemsize)
        self._stages = [self._new_staging_buffer() for _ in range(NUM_STAGES)]
        self._receiving_stages = {owner: self._new_staging_buffer() for owner in copies}
        self._emptied: list[list[torch.Event]] = [[] for _ in self._stages]  # per staging buffer: when it is free again

    def _new_staging_buffer(self) -> torch.Tensor:
        """Allocate a staging buffer for one chunk on the device."""
        return scratch(self._stage_bytes, torch.uint8, self._device)

    def queue(self, num_due: int) -> None:
        """Queue the copies of the first `num_due` chunks on the device, unless they are queued. Raises PeerLost."""
        to_host, to_nodes = _streams(self._device)
        while self._num_queued < min(num_due, self.num_chunks):
            number = self._num_queued
            self._num_queued += 1
            span = slice(number * self._chunk_bytes, (number + 1) * self._chunk_bytes)
            slices = self._chunks[number] if number < len(self._chunks) else []
            target = self.snapshot.shards[self.snapshot.own_part][span]
            stage = self._stages[number % NUM_STAGES][: len(target)]
            with self._computing_stream:
                for emptied in self._emptied[number % NUM_STAGES]:
                    self._computing_stream.wait_event(emptied)
                self._fill(stage, slices)
            filled = self._computing_stream.record_event()
            with to_host:
                to_host.wait_event(filled)
                self._keep(stage, slices, target)
            self._emptied[number % NUM_STAGES] = [to_host.record_event()]
            if self._holders is not None:
                with to_nodes:
                    to_nodes.wait_event(filled)
                    self._emptied[number % NUM_STAGES].append(self._exchange(stage, span))

    def _fill(self, stage: torch.Tensor, slices: Sequence[Slice]) -> None:
        """Copy a chunk's `slices` of the script's tensors into a stage, the device buffer that other streams read."""
        pieces = self._pieces
        width = self._word.itemsize
        if not all(pieces[part.piece].untyped_storage().nbytes() for part in slices):
            stage.zero_()  # the script has freed a tensor's memory, which the digest tells
        elif slices:
            torch.cat([pieces[part.piece][width * part.start : width * part.stop] for part in slices], out=stage)

    def _keep(self, stage: torch.Tensor, slices: Sequence[Slice], target: torch.Tensor) -> None:
        """Queue the copy of a staging buffer to `target` on the host, and its digest if the transit is checked."""
        if not slices:
            return
        copy_in_pieces(target, stage, non_blocking=True)
        if self._digests is not None:
            ranges = [(part.position, part.position + part.stop - part.start) for part in slices]
            self._digests.add("", ranges, {"": stage.view(self._word)})

    def _exchange(self, stage: torch.Tensor, span: slice) -> torch.Event:
        """Send a staged chunk to the holders of this worker's shard, and receive that `span` of the shards it holds.

        Returns the event after which the staging buffer can be reused.
        """
        assert self._holders is not None
        targets = {owner: copy[span] for owner, copy in self._copies.items() if len(copy) > span.start}
        receives = {owner: self._receiving_stages[owner][: len(target)] for owner, target in targets.items()}
        sends = [(holder, stage) for holder in self._holders if len(stage)]
        self._engine.collectives.shift(self._device, sends, [*receives.items()])
        sent = torch.accelerator.current_stream().record_event()
        for owner, target in targets.items():
            copy_in_pieces(target, receives[owner], non_blocking=True)
        return sent

    def join(self) -> None:
        """Order later work of the present stream after all that is queued."""
        for stream in _streams(self._device):
            torch.accelerator.current_stream().wait_stream(stream)

    def pending_reads(self) -> list[PendingRead]:
        """Queue the remaining chunks, and return the reads that wait for them. Raises PeerLost.

        After these reads and `confirm_results`, all chunks are here.
        """
        try:
            self.queue(self.num_chunks)
        finally:
            self.join()
        digest_reads = self._digests.pending_reads() if self._digests is not None else []
        return digest_reads or [(self._stages[0].new_zeros(1), lambda _: None)]  # any read waits for the stream

    @property
    def is_intact(self) -> bool:
        """Whether the chunks have the bytes with which the step has ended; valid after the `pending_reads`."""
        return self._digests is None or self._digests.total == self.snapshot.digests[self.snapshot.own_part]
