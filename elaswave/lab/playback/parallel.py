"""The exchanges of tensor, context and expert parallelism, as torchtitan makes them: synchronous, on plain tensors."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard

from elaswave.lab.playback.kernels import DEVICE
from elaswave.lab.playback.setup import Setup
lazy from elaswave.engines.pipeline.parallel.group import Collective  # only once the recorded device is installed

POSITIONS = 1  # the dimension of an activation that sequence and context parallelism cut


def _all_gather_positions(group: dist.ProcessGroup, x: torch.Tensor) -> torch.Tensor:
    gathered = x.new_empty(group.size() * len(x), *x.shape[1:])
    dist.all_gather_single(gathered, x.contiguous(), group)
    return torch.cat(gathered.chunk(group.size()), POSITIONS)


def _reduce_scatter_positions(group: dist.ProcessGroup, x: torch.Tensor) -> torch.Tensor:
    """Sum `x` over the group, and return this rank's part of the sequence dimension."""
    by_position = x.movedim(POSITIONS, 0).contiguous()
    local = x.new_empty(len(by_position) // group.size(), *by_position.shape[1:])
    dist.reduce_scatter_single(local, by_position, group=group)
    return local.movedim(0, POSITIONS)


def _all_to_all(group: dist.ProcessGroup, x: torch.Tensor) -> torch.Tensor:
    received = x.new_empty(x.shape)
    dist.all_to_all_single(received, x.contiguous(), group=group)
    return received


class Axis:
    """One dimension of a device mesh, with its collectives. Without a mesh they leave their tensors unchanged."""

    def __init__(self, mesh: DeviceMesh | None = None) -> None:
        self.size = 1 if mesh is None else mesh.size()
        self._mesh = mesh if self.size > 1 else None
        self._group = None if self._mesh is None else self._mesh.get_group()

    def weight(self, *size: int, cut: int | None = None) -> nn.Parameter:
        """Create a parameter that is sharded along the dimension `cut`, or replicated on all workers without one."""
        local_size = [length // self.size if dim == cut else length for dim, length in enumerate(size)]
        local = torch.empty(local_size, device=DEVICE)
        if self._mesh is None:
            return nn.Parameter(local)
        return nn.Parameter(DTensor.from_local(local, self._mesh, [Replicate() if cut is None else Shard(cut)]))

    def gather(self, x: torch.Tensor) -> torch.Tensor:
        """Gather all sequence positions, of which each worker has a part."""
        return self._exchange(x, _all_gather_positions, _reduce_scatter_positions)

    def scatter(self, x: torch.Tensor) -> torch.Tensor:
        """Reduce-scatter a tensor: return this worker's sequence positions of the sum over all workers."""
        return self._exchange(x, _reduce_scatter_positions, _all_gather_positions)

    def all_to_all(self, x: torch.Tensor) -> torch.Tensor:
        """Exchange equal parts of a tensor in an all-to-all."""
        return self._exchange(x, _all_to_all, _all_to_all)

    def all_reduce(self, x: torch.Tensor) -> None:
        if self._group is not None:
            dist.all_reduce(x, group=self._group)

    def _exchange(
        self, x: torch.Tensor, forward_op: Callable[..., Any], backward_op: Callable[..., Any]
    ) -> torch.Tensor:
        """Apply the collective `forward_op` to `x`, and `backward_op` to its gradient; without a group, return `x`."""
        if self._group is None:
            return x
        return Collective.apply(x, partial(forward_op, self._group), partial(backward_op, self._group))


UNDIVIDED = Axis()


def local_shard(weight: torch.Tensor) -> torch.Tensor:
    """Return a weight's local tensor, with the gradient of a replicated weight marked as partial.

    A replicated weight sees other positions on each worker, so FSDP2 sums its gradients.
    """
    if not isinstance(weight, DTensor):
        return weight
    return weight.to_local(grad_placements=[Partial()] if weight.placements[0].is_replicate() else None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The axes of model parallelism, and the meshes over which FSDP2 shards the rest.

    By default a worker has the whole model.
    """

    tensor: Axis = UNDIVIDED
    context: Axis = UNDIVIDED
    experts: Axis = UNDIVIDED
    dense_shards: DeviceMesh | None = None
    expert_shards: DeviceMesh | None = None

    @classmethod
    def of(cls, setup: Setup) -> Self:
        """Create the device meshes for a setup's sharding and its tensor, context and expert parallelism."""

        def mesh_of(**sizes: int) -> DeviceMesh:
            return dist.init_device_mesh(DEVICE.type, (*sizes.values(),), mesh_dim_names=(*sizes,))

        if not setup.is_sharded:
            return cls()
        if not setup.is_model_parallel:
            everyone = dist.init_device_mesh(DEVICE.type, (setup.workers,))
            return cls(dense_shards=everyone, expert_shards=everyone)
        dense = mesh_of(dp=setup.batches_at_once, cp=setup.cp, tp=setup.tp)
        dense_shards = dense["dp", "cp"]._flatten("fsdp")
        sparse = mesh_of(efsdp=setup.workers // setup.ep, ep=setup.ep) if setup.ep > 1 else None
        return cls(
            tensor=Axis(dense["tp"]),
            context=Axis(dense["cp"]),
            experts=Axis(sparse and sparse["ep"]),
            dense_shards=dense_shards,
            expert_shards=dense_shards if sparse is None else sparse["efsdp"],
        )
