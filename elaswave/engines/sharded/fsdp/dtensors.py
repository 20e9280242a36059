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
from elaswave.state.placeholders import WHOLE, ShardedLeaf


def rows_of(length: int, parts: int, index: int) -> range:
    """Return the rows of shard `index`, as torch cuts a tensor of this length into `parts` chunks."""
    width = -(-length // parts)
    return range(min(index * width, length), min((index + 1) * width, length))


def rows_in(leaf: ShardedLeaf, grid: Grid, rank: int) -> range:
    """Return a rank's rows of the piece of a tensor that model parallelism has left to it."""
    return rows_of(leaf.partner_shape[0], grid.num_parts // leaf.partners, grid.part_of(rank) // leaf.partners)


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


def leaf_of(tensor: torch.Tensor, degrees: Degrees) -> ShardedLeaf:
    """Return the description of how a tensor of a sharded model is divided among the workers."""
    return leaf_for(sharding_of(tensor), degrees)


@lru_cache(maxsize=1 << 10)
def leaf_for(sharding: Sharding, degrees: Degrees) -> ShardedLeaf:
    """Return the `ShardedLeaf` for a sharding; raise NotElastic unless it shards dimension 0."""
    placements, shape, dtype, dimension_names = sharding
    partners = degrees.experts if is_of_experts(dimension_names) else degrees.tensor
    # After those of replicas comes FSDP2's placement, and then at most one of tensor or expert parallelism.
    fsdp, *inner = [*dropwhile(lambda placement: placement == Replicate(), placements)] or [None]
    if not isinstance(fsdp, Shard | _StridedShard) or fsdp.dim or len(inner) > 1:
        reason = "is a DTensor that isn't sharded on dimension 0"
        raise NotElastic("job.keep", str(placements), reason, "keep its full_tensor()")
    divided_dim = None if not inner else inner[0].dim if isinstance(inner[0], Shard) else WHOLE
    return ShardedLeaf(tuple(shape), dtype, partners, divided_dim)


def part_of(whole: torch.Tensor, like: Any) -> torch.Tensor:
    """Return this worker's part of an unsharded tensor, as a view that is cut like the sharded tensor `like`.

    Tensor-parallel partners divide the tensor first, then it is sharded by rows.
    """
    places = [*zip(like.placements, like.device_mesh.shape, like.device_mesh.get_coordinate() or (), strict=True)]
    for placement, parts, index in reversed(places):
        if isinstance(placement, Shard | _StridedShard):
            rows = rows_of(whole.shape[placement.dim], parts, index)
            whole = whole.narrow(placement.dim, rows.start, len(rows))
    return whole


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


def gradient_of(part: Any, shard: torch.Tensor) -> DTensor:
    """Wrap a local shard, of any dtype and on any device, as the gradient of one of torch's `FSDPParam`s."""
    parameter = part.sharded_param
    is_alike = (shard.dtype, shard.device) == (parameter.dtype, parameter.device)
    return dtensor_like(shard if is_alike else shard.to(parameter.device, parameter.dtype), parameter)
