"""Copies a snapshot from the device to the workers that hold it, chunk by chunk, while the device may compute.

Only the stream that computes reads the script's tensors: it copies each chunk into a staging buffer, and
other streams take it from there. So nothing races with a write of the script, and the digest of these buffers is that
of the bytes that arrive.

The staging buffers take 2 to 4 % of a shard of several gigabytes.
"""

from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from typing import NamedTuple

import torch

from elaswave.base.allocation import scratch
from elaswave.base.device_copies import PendingRead, copy_in_pieces
from elaswave.base.ranges import Ranges
from elaswave.core.member import Member
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.snapshots.flat_shards import largest_shard
from elaswave.engines.sharded.snapshots.snapshot import Snapshot, word_ranges
from elaswave.state.numerics.digests import Digests

CHUNKS_MAX = 96  # with two copies on other nodes, staging buffers take 4 % of a shard
CHUNKS_MIN = 32
LARGE_BYTES = 16 << 20  # the launches for a smaller chunk take about as long as its copy
CHUNK_BYTES_MIN = 64 << 10
ALIGNMENT = 16  # in bytes; no chunk ends within a word of the digest
NUM_STAGING_BUFFERS = 2  # one is filled while the other is emptied


class WeightShard(NamedTuple):
    """A range of words in one local shard. `position` is the index of its first word in the full state."""

    tensor_index: int
    start: int
    stop: int
    position: int


def chunk_bytes_for(largest_bytes: int) -> int:
    """Return the size of a chunk in bytes. It is the same for all shards, so that senders and receivers cut alike."""
    num_chunks = min(CHUNKS_MAX, max(CHUNKS_MIN, largest_bytes // LARGE_BYTES))
    return max(CHUNK_BYTES_MIN, ALIGNMENT * -(-largest_bytes // (num_chunks * ALIGNMENT)))


@lru_cache(maxsize=2)
def chunks_of(ranges: Ranges, size: int) -> list[list[WeightShard]]:
    """Split a flat shard into chunks of `size` words, and return for each chunk its slices of the tensors.

    `ranges` has the position of each tensor's local shard in the full state.
    """
    chunks = list[list[WeightShard]]()
    words_left = 0
    for tensor_index, (first, stop) in enumerate(ranges):
        position = first
        while position < stop:
            if not words_left:
                chunks.append([])
                words_left = size
            length = min(words_left, stop - position)
            chunks[-1].append(WeightShard(tensor_index, position - first, position - first + length, position))
            position += length
            words_left -= length
    return chunks


@cache
def _streams(device: torch.device) -> tuple[torch.Stream, torch.Stream]:
    """Return a device's two streams for copies: to the host, and to other nodes."""
    return torch.Stream(device), torch.Stream(device)


class AsyncCopy:
    """The copy of one snapshot from the device to the host and to its holders, in chunks.

    All workers call `queue` alike, as its sends share NCCL's queue with the collectives of the batches.

    Args:
        local_shards: the bytes of the script's local shards, see `local_shard_bytes`.
        holders: the ranks that get a copy from this worker; None if no worker sends any.
        copies: by owner, the buffers for the copies that this worker gets.
        is_checked: the script runs meanwhile, and may change its tensors.
    """

    def __init__(
        self,
        member: Member,
        collectives: Collectives,
        snapshot: Snapshot,
        local_shards: Sequence[torch.Tensor],
        holders: Sequence[int] | None,
        copies: Mapping[int, torch.Tensor],
        *,
        is_checked: bool,
    ) -> None:
        """Split the copy into chunks, and allocate their staging buffers on the device. Nothing is queued yet."""
        self._collectives = collectives
        self.snapshot = snapshot
        self._local_shards = local_shards
        self._holders = holders
        self._copies = copies
        self._digests = Digests(member.communicator.read) if is_checked else None
        self._device = member.device
        self._computing_stream = torch.accelerator.current_stream()
        largest_bytes = largest_shard(snapshot.tensor_infos, snapshot.grid.replica_size)
        self._chunk_bytes = chunk_bytes_for(largest_bytes)
        self._staging_bytes = min(self._chunk_bytes, largest_bytes)
        self.num_chunks = -(-largest_bytes // self._chunk_bytes)
        self._num_queued = 0
        self._word_dtype, ranges = word_ranges(snapshot.tensor_infos, snapshot.grid, snapshot.own_shard_id)
        self._chunks = chunks_of(ranges, self._chunk_bytes // self._word_dtype.itemsize)
        self._staging_buffers = [self._new_staging_buffer() for _ in range(NUM_STAGING_BUFFERS)]
        self._receive_buffers = {owner: self._new_staging_buffer() for owner in copies}
        # per staging buffer: when it is free again
        self._free_events: list[list[torch.Event]] = [[] for _ in self._staging_buffers]

    def _new_staging_buffer(self) -> torch.Tensor:
        """Allocate a staging buffer for one chunk on the device."""
        return scratch(self._staging_bytes, torch.uint8, self._device)

    def queue(self, num_due: int) -> None:
        """Queue the snapshot's first `num_due` chunks, unless they are queued already. Raises PeerLost.

        The compute stream copies a chunk into a staging buffer. One side stream copies it from there to the host, and
        another sends it to other nodes.
        """
        host_stream, network_stream = _streams(self._device)
        while self._num_queued < min(num_due, self.num_chunks):
            chunk_index = self._num_queued
            self._num_queued += 1
            span = slice(chunk_index * self._chunk_bytes, (chunk_index + 1) * self._chunk_bytes)
            slices = self._chunks[chunk_index] if chunk_index < len(self._chunks) else []
            target = self.snapshot.shards[self.snapshot.own_shard_id][span]
            staging_buffer = self._staging_buffers[chunk_index % NUM_STAGING_BUFFERS][: len(target)]
            with self._computing_stream:
                for free_event in self._free_events[chunk_index % NUM_STAGING_BUFFERS]:
                    self._computing_stream.wait_event(free_event)
                self._stage_chunk(staging_buffer, slices)
            filled = self._computing_stream.record_event()
            with host_stream:
                host_stream.wait_event(filled)
                self._copy_to_host(staging_buffer, slices, target)
            self._free_events[chunk_index % NUM_STAGING_BUFFERS] = [host_stream.record_event()]
            if self._holders is not None:
                with network_stream:
                    network_stream.wait_event(filled)
                    self._free_events[chunk_index % NUM_STAGING_BUFFERS].append(
                        self._exchange_with_peers(staging_buffer, span)
                    )

    def _stage_chunk(self, staging_buffer: torch.Tensor, slices: Sequence[WeightShard]) -> None:
        """Copy a chunk's `slices` of the local shards into a staging buffer, which other streams then read."""
        local_shards = self._local_shards
        word_bytes = self._word_dtype.itemsize
        if not all(local_shards[tensor_slice.tensor_index].untyped_storage().nbytes() for tensor_slice in slices):
            staging_buffer.zero_()  # the script has freed a tensor's memory, which the digest tells
        elif slices:
            torch.cat(
                [
                    local_shards[tensor_slice.tensor_index][
                        word_bytes * tensor_slice.start : word_bytes * tensor_slice.stop
                    ]
                    for tensor_slice in slices
                ],
                out=staging_buffer,
            )

    def _copy_to_host(self, staging_buffer: torch.Tensor, slices: Sequence[WeightShard], target: torch.Tensor) -> None:
        """Queue the copy of a staging buffer to `target` on the host, and its digest if the copy is verified."""
        if not slices:
            return
        copy_in_pieces(target, staging_buffer, non_blocking=True)
        if self._digests is not None:
            ranges = [
                (tensor_slice.position, tensor_slice.position + tensor_slice.stop - tensor_slice.start)
                for tensor_slice in slices
            ]
            self._digests.add("", ranges, {"": staging_buffer.view(self._word_dtype)})

    def _exchange_with_peers(self, staging_buffer: torch.Tensor, span: slice) -> torch.Event:
        """Send a staged chunk to the holders of this worker's shard, and receive that `span` of the shards it holds.

        Returns the event after which the staging buffer can be reused.
        """
        assert self._holders is not None
        targets = {owner: copy[span] for owner, copy in self._copies.items() if len(copy) > span.start}
        receives = {owner: self._receive_buffers[owner][: len(target)] for owner, target in targets.items()}
        sends = [(holder, staging_buffer) for holder in self._holders if len(staging_buffer)]
        self._collectives.shift(self._device, sends, [*receives.items()])
        sent = torch.accelerator.current_stream().record_event()
        for owner, target in targets.items():
            copy_in_pieces(target, receives[owner], non_blocking=True)
        return sent

    def join(self) -> None:
        """Order later work of the current stream after all that is queued."""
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
        # any read waits for the stream
        return digest_reads or [(self._staging_buffers[0].new_zeros(1), lambda _: None)]

    @property
    def is_intact(self) -> bool:
        """Whether the chunks have the bytes with which the step has ended; valid after the `pending_reads`."""
        return self._digests is None or self._digests.total == self.snapshot.digests[self.snapshot.own_shard_id]
