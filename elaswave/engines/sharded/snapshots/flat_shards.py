"""Packs a worker's local shards of all tensors into one flat shard of bytes, and finds them in it again.

As the shard is flat, `state.zero` can plan and carry out its resharding. In the full state, each tensor has the bytes
of the first model-parallel rank, followed by those of the others.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Self

import torch

from elaswave.base.allocation import scratch
from elaswave.base.device_copies import copy_in_pieces
from elaswave.engines.sharded.fsdp.dtensors import local_of, local_rows, local_shard_of, shard_rows
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.memory.estimates import shards_of_buffers
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.placeholders import ShardedTensorInfo


@lru_cache(maxsize=8)
def largest_shard(tensor_infos: tuple[ShardedTensorInfo, ...], replica_size: int) -> int:
    """Return the size in bytes of the largest flat shard, which is the first one."""
    return sum(
        len(shard_rows(tensor_info.mp_local_shape[0], replica_size // tensor_info.mp_size, 0)) * tensor_info.row_bytes
        for tensor_info in tensor_infos
    )


def buffer_bytes(tensor_infos: tuple[ShardedTensorInfo, ...], num_shards: int, mp_size: int = 1) -> int:
    """Return the host memory for one snapshot of a shard. `mp_size`: the workers of a model-parallel group."""
    return largest_shard(tensor_infos, shards_of_buffers(num_shards) * mp_size)


class ShardBytes(Sequence[torch.Tensor]):
    """Byte views of some local shards. A view is made when it is first needed; a digest needs none."""

    def __init__(self, local_shards: list[torch.Tensor]) -> None:
        self.local_shards = [*map(torch.Tensor.contiguous, local_shards)]
        self._views = dict[int, torch.Tensor]()

    def __len__(self) -> int:
        return len(self.local_shards)

    def __getitem__(self, index: Any) -> Any:
        if index not in self._views:
            self._views[index] = bytes_of(self.local_shards[index])
        return self._views[index]


def local_shard_bytes(tensors: Sequence[torch.Tensor]) -> ShardBytes:
    """Return the bytes of this worker's local shards, one piece for each range of its `layout`."""
    return ShardBytes([*filter(torch.Tensor.numel, map(local_of, tensors))])


def pack_into(shard: torch.Tensor, pieces: Sequence[torch.Tensor]) -> torch.Tensor:
    """Copy the pieces one after another into a flat shard, and return that shard."""
    if pieces:
        torch._foreach_copy_(list(shard.split([*map(len, pieces)])), [*pieces])
    return shard


def packed(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return this worker's local shards of the tensors as one flat shard on the host."""
    pieces = local_shard_bytes(tensors)
    return pack_into(scratch(sum(map(len, pieces)), torch.uint8), pieces)


def packed_on_device(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the local shards as one flat shard on the device of the tensors, of which there is at least one."""
    return packed(tensors) if tensors[0].is_cpu else torch.cat([bytes_of(local_shard_of(tensor)) for tensor in tensors])


def _local_shapes(tensor_infos: Sequence[ShardedTensorInfo], grid: Grid, rank: int) -> list[tuple[int, ...]]:
    return [(len(local_rows(tensor_info, grid, rank)), *tensor_info.mp_local_shape[1:]) for tensor_info in tensor_infos]


def _local_sizes(tensor_infos: Sequence[ShardedTensorInfo], shapes: Sequence[tuple[int, ...]]) -> list[int]:
    return [
        math.prod(shape) * tensor_info.dtype.itemsize for tensor_info, shape in zip(tensor_infos, shapes, strict=True)
    ]


class LocalShards:
    """The local shard of each tensor within the flat `shard` of one rank, indexed by number of the tensor."""

    def __init__(self, shard: torch.Tensor, tensor_infos: Sequence[ShardedTensorInfo], grid: Grid, rank: int) -> None:
        """Split the flat `shard` of `rank` into the bytes of each tensor's local shard, without copying."""
        self.shard = shard
        self._leaves = tensor_infos
        self._shapes = _local_shapes(tensor_infos, grid, rank)
        self.pieces = shard.split_with_sizes(_local_sizes(tensor_infos, self._shapes))
        self._views = dict[int, torch.Tensor]()

    @classmethod
    def empty(cls, tensor_infos: Sequence[ShardedTensorInfo], grid: Grid, rank: int, device: torch.device) -> Self:
        num_bytes = sum(_local_sizes(tensor_infos, _local_shapes(tensor_infos, grid, rank)))
        return cls(scratch(num_bytes, torch.uint8, device), tensor_infos, grid, rank)

    def __getitem__(self, index: int) -> torch.Tensor:
        """Return a tensor's local shard as a view of the flat shard.

        It is a copy where torch can't make a view, as after an odd number of narrower elements.
        """
        if index not in self._views:
            if self.pieces[index].storage_offset() % self._leaves[index].dtype.itemsize:
                return self._view_as_shard(index, self.pieces[index].clone())
            self._views[index] = self._view_as_shard(index, self.pieces[index])
        return self._views[index]

    def copy_on(self, device: torch.device, index: int) -> torch.Tensor:
        """Return a copy of a tensor's local shard on a device; the flat shard may be a snapshot's pinned memory."""
        local_shard = self[index]
        return copy_in_pieces(torch.empty_like(local_shard, device=device), local_shard)

    def _view_as_shard(self, index: int, shard_bytes: torch.Tensor) -> torch.Tensor:
        """View a `shard_bytes` of bytes with the dtype and local shape of tensor `index`."""
        return shard_bytes.view(self._leaves[index].dtype).view(self._shapes[index])
