"""Converts between DTensors and their local shards, and describes how a DTensor is sharded."""

from collections.abc import Callable
from functools import lru_cache
from itertools import dropwhile
from operator import attrgetter
from typing import Any, cast

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Placement, Replicate, Shard
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta
from torch.distributed.tensor.placement_types import _StridedShard

from elaswave.engines.sharded.grid import AXES_BY_NAME, Degrees, Grid
from elaswave.errors import NotElastic
from elaswave.state.placeholders import REPLICATED, ShardedTensorInfo


def shard_rows(length: int, num_chunks: int, index: int) -> range:
    """Return the range of chunk `index`, as `torch.chunk` splits a dimension of this length into `num_chunks`."""
    chunk_size = -(-length // num_chunks)
    return range(min(index * chunk_size, length), min((index + 1) * chunk_size, length))


def local_rows(tensor_info: ShardedTensorInfo, grid: Grid, rank: int) -> range:
    """Return the range along dimension 0 that a rank has of a tensor, after model parallelism has split it."""
    return shard_rows(
        tensor_info.mp_local_shape[0],
        grid.replica_size // tensor_info.mp_size,
        grid.shard_id_of(rank) // tensor_info.mp_size,
    )


def local_shard_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return this worker's local shard of a sharded tensor, detached but in the same memory."""
    return cast(DTensor, tensor)._local_tensor.detach()


local_of: Callable[[Any], torch.Tensor] = attrgetter("_local_tensor")
"""Returns the very tensor that a DTensor holds: quicker than `local_shard_of`, but its shape must not be changed."""

Sharding = tuple[tuple[Placement, ...], torch.Size, torch.dtype, tuple[str, ...] | None]
sharding_of: Callable[[Any], Sharding] = attrgetter("_spec.placements", "shape", "dtype", "_spec.mesh._mesh_dim_names")


def is_of_experts(dimension_names: tuple[str, ...] | None) -> bool:
    """Return whether a tensor on a mesh with these dimensions is divided by expert parallelism, and then sharded."""
    return (
        dimension_names is not None and len(dimension_names) > 1 and AXES_BY_NAME.get(dimension_names[-1]) == "experts"
    )


def tensor_info_of(tensor: torch.Tensor, degrees: Degrees) -> ShardedTensorInfo:
    """Return the description of how a tensor of a sharded model is divided among the workers."""
    return tensor_info_for(sharding_of(tensor), degrees)


@lru_cache(maxsize=1 << 10)
def tensor_info_for(sharding: Sharding, degrees: Degrees) -> ShardedTensorInfo:
    """Return the `ShardedTensorInfo` for a sharding; raise NotElastic unless it shards dimension 0."""
    placements, shape, dtype, dimension_names = sharding
    mp_size = degrees.experts if is_of_experts(dimension_names) else degrees.tensor
    # After those of replicas comes FSDP2's placement, and then at most one of tensor or expert parallelism.
    fsdp_placement, *mp_placements = [*dropwhile(lambda placement: placement == Replicate(), placements)] or [None]
    if not isinstance(fsdp_placement, Shard | _StridedShard) or fsdp_placement.dim or len(mp_placements) > 1:
        reason = "is a DTensor that isn't sharded on dimension 0"
        raise NotElastic("job.keep", str(placements), reason, "keep its full_tensor()")
    divided_dim = (
        None if not mp_placements else mp_placements[0].dim if isinstance(mp_placements[0], Shard) else REPLICATED
    )
    return ShardedTensorInfo(tuple(shape), dtype, mp_size, divided_dim)


def local_slice_of(unsharded: torch.Tensor, like: Any) -> torch.Tensor:
    """Return the view of an unsharded tensor that is this worker's local shard, if it is sharded like `like`.

    Tensor parallelism splits the tensor first, and then FSDP2 shards dimension 0.
    """
    mesh_dims = [*zip(like.placements, like.device_mesh.shape, like.device_mesh.get_coordinate() or (), strict=True)]
    for placement, num_chunks, index in reversed(mesh_dims):
        if isinstance(placement, Shard | _StridedShard):
            rows = shard_rows(unsharded.shape[placement.dim], num_chunks, index)
            unsharded = unsharded.narrow(placement.dim, rows.start, len(rows))
    return unsharded


def on_mesh(shard: torch.Tensor, shape: torch.Size, mesh: DeviceMesh) -> DTensor:
    """Wrap a local shard as a DTensor of this shape, placed as `fully_shard` would place it on the mesh."""
    placements = (*[Replicate()] * (mesh.ndim - 1), Shard(0))
    meta = TensorMeta(shape, contiguous_strides(shape), shard.dtype)
    return DTensor(shard, DTensorSpec(mesh, placements, tensor_meta=meta), requires_grad=False)


@lru_cache(maxsize=1 << 10)
def contiguous_strides(size: torch.Size) -> tuple[int, ...]:
    return torch.empty(size, device="meta").stride()


def dtensor_like(shard: torch.Tensor, like: Any) -> DTensor:
    """Wrap a local shard as a DTensor that is sharded like `like`."""
    # `__init__` only tells the compiler to stay out, and takes ten times as long.
    return DTensor.__new__(DTensor, shard, like._spec, requires_grad=False)


def gradient_of(fsdp_param: Any, shard: torch.Tensor) -> DTensor:
    """Wrap a local shard, of any dtype and on any device, as the gradient of one of torch's `FSDPParam`s."""
    parameter = fsdp_param.sharded_param
    has_same_dtype_and_device = (shard.dtype, shard.device) == (parameter.dtype, parameter.device)
    return dtensor_like(shard if has_same_dtype_and_device else shard.to(parameter.device, parameter.dtype), parameter)
