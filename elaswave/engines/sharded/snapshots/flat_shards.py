"""Packs a worker's local shards of all tensors into one flat shard of bytes, and finds them in it again.

As the shard is flat, `zero` plans and carries out its moves. Of each tensor, the rows of the first tensor-parallel
partner are followed by those of the others.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Self

import torch

from elaswave.base.allocation import scratch
from elaswave.base.device_copies import copy_in_pieces
from elaswave.engines.sharded.fsdp.dtensors import local_of, local_shard_of, rows_in, rows_of
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.memory.estimates import shards_of_buffers
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.placeholders import ShardedLeaf


@lru_cache(maxsize=8)
def largest_shard(leaves: tuple[ShardedLeaf, ...], num_parts: int) -> int:
    """Return the size in bytes of the largest flat shard, which is the first one."""
    return sum(len(rows_of(leaf.partner_shape[0], num_parts // leaf.partners, 0)) * leaf.row_bytes for leaf in leaves)


def buffer_bytes(leaves: tuple[ShardedLeaf, ...], num_shards: int, partners: int = 1) -> int:
    """Return the host memory for one snapshot of a shard. `partners`: the workers of a model-parallel group."""
    return largest_shard(leaves, shards_of_buffers(num_shards) * partners)


class ShardBytes(Sequence[torch.Tensor]):
    """Byte views of some local shards. A view is made when it is first needed; a digest needs none."""

    def __init__(self, local_shards: list[torch.Tensor]) -> None:
        self.local_shards = [*map(torch.Tensor.contiguous, local_shards)]
        self._views = dict[int, torch.Tensor]()

    def __len__(self) -> int:
        return len(self.local_shards)

    def __getitem__(self, number: Any) -> Any:
        if number not in self._views:
            self._views[number] = bytes_of(self.local_shards[number])
        return self._views[number]


def pieces_of(tensors: Sequence[torch.Tensor]) -> ShardBytes:
    """Return the bytes of this worker's local shards, one piece for each range of its `layout`."""
    return ShardBytes([*filter(torch.Tensor.numel, map(local_of, tensors))])


def pack_into(shard: torch.Tensor, pieces: Sequence[torch.Tensor]) -> torch.Tensor:
    """Copy the pieces one after another into a flat shard, and return that shard."""
    if pieces:
        torch._foreach_copy_(list(shard.split([*map(len, pieces)])), [*pieces])
    return shard


def packed(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return this worker's local shards of the tensors as one flat shard on the host."""
    pieces = pieces_of(tensors)
    return pack_into(scratch(sum(map(len, pieces)), torch.uint8), pieces)


def packed_on_device(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the local shards as one flat shard on the device of the tensors, of which there is at least one."""
    return packed(tensors) if tensors[0].is_cpu else torch.cat([bytes_of(local_shard_of(tensor)) for tensor in tensors])


def _local_shapes(leaves: Sequence[ShardedLeaf], grid: Grid, rank: int) -> list[tuple[int, ...]]:
    return [(len(rows_in(leaf, grid, rank)), *leaf.partner_shape[1:]) for leaf in leaves]


def _local_sizes(leaves: Sequence[ShardedLeaf], shapes: Sequence[tuple[int, ...]]) -> list[int]:
    return [math.prod(shape) * leaf.dtype.itemsize for leaf, shape in zip(leaves, shapes, strict=True)]


class LocalShards:
    """The local shard of each tensor within the flat `shard` of one rank, indexed by number of the tensor."""

    def __init__(self, shard: torch.Tensor, leaves: Sequence[ShardedLeaf], grid: Grid, rank: int) -> None:
        self.shard = shard
        self._leaves = leaves
        self._shapes = _local_shapes(leaves, grid, rank)
        self.pieces = shard.split_with_sizes(_local_sizes(leaves, self._shapes))
        self._views = dict[int, torch.Tensor]()

    @classmethod
    def empty(cls, leaves: Sequence[ShardedLeaf], grid: Grid, rank: int, device: torch.device) -> Self:
        num_bytes = sum(_local_sizes(leaves, _local_shapes(leaves, grid, rank)))
        return cls(scratch(num_bytes, torch.uint8, device), leaves, grid, rank)

    def __getitem__(self, number: int) -> torch.Tensor:
        """Return a tensor's local shard as a view of the flat shard.

        It is a copy where torch can't make a view, as after an odd number of narrower elements.
        """
        if number not in self._views:
            if self.pieces[number].storage_offset() % self._leaves[number].dtype.itemsize:
                return self._typed(number, self.pieces[number].clone())
            self._views[number] = self._typed(number, self.pieces[number])
        return self._views[number]

    def copy_on(self, device: torch.device, number: int) -> torch.Tensor:
        """Return a copy of a tensor's local shard on a device; the flat shard may be a snapshot's pinned memory."""
        local_shard = self[number]
        return copy_in_pieces(torch.empty_like(local_shard, device=device), local_shard)

    def _typed(self, number: int, piece: torch.Tensor) -> torch.Tensor:
        """View a `piece` of bytes with the dtype and local shape of tensor `number`."""
        return piece.view(self._leaves[number].dtype).view(self._shapes[number])
