"""Sharded master weights of a model that stays unsharded, as with ZeRO-1 and 2; `unsharded_weights` trains such models.

Optimizers, snapshots and checkpoints have the masters, under the names of the model's parameters. They have the fields
of FSDP2's units and parameters that the engine reads, so it treats both alike. Between steps each unsharded weight
equals its master, rounded: it needs no snapshot.
"""

import math
from collections.abc import Container, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from elaswave.base.allocation import scratch
from elaswave.base.device import CPU
from elaswave.engines.sharded.fsdp.dtensors import local_shard_of, on_mesh, shard_rows
from elaswave.engines.sharded.fsdp.held_tensors import make_alias_of, storage_and_offset
from elaswave.engines.sharded.fsdp.in_place import free_parameter
from elaswave.engines.sharded.fsdp.meshes import mesh_info_of
from elaswave.engines.sharded.fsdp.units import buckets_by_model, trained_params
from elaswave.engines.sharded.memory.mapped_loading import source_regions
from elaswave.state.mapped_tensors import regions_of
from elaswave.state.numerics.collectives import CollectiveGroup

BUCKETS = 64  # of a model, so that the buffers of one take little memory beside the weights
BUCKET_MIN = 1 << 14  # elements
BUCKET_MAX = 1 << 27

_by_weight: WeakValueDictionary[int, Master] = WeakValueDictionary()


class Master:
    """The sharded master weight of one parameter, whose full weight on this worker is `unsharded`.

    Its shard is a view of that weight, unless it has another dtype or device.

    Attributes:
        is_stale: the master has changed, and the unsharded weight lacks the shards of the other workers.
    """

    def __init__(
        self, unsharded: nn.Parameter, mesh_info: Any, device: torch.device, *, bf16: bool, offload: bool
    ) -> None:
        """Move the weight `unsharded` to `device`, and make its master from this worker's shard of it.

        Args:
            mesh_info: FSDP2's description of the workers that share the master.
            bf16: the weight becomes bfloat16; its master is float32 if it is trained.
            offload: the master lies on the host.
        """
        original = unsharded.data
        is_cast_to_bf16 = bf16 and original.is_floating_point()
        self.unsharded = unsharded
        self._unsharded_param = unsharded  # FSDP2's name for it, which the engine reads
        self.mesh_info = mesh_info
        self.device = CPU if offload else device
        self.is_stale = True
        self._dtype = torch.float32 if is_cast_to_bf16 and unsharded.requires_grad else original.dtype
        self._is_trained = unsharded.requires_grad
        unsharded.data = original.to(device, torch.bfloat16 if is_cast_to_bf16 else original.dtype).contiguous()
        self.sharded_param: Any = nn.Parameter(self._new_shard(), unsharded.requires_grad)
        self._version = self.sharded_param._version
        if not self.is_view:
            local_shard_of(self.sharded_param).copy_(self._local_slice(original))
        _by_weight[id(unsharded)] = self

    def _local_slice(self, unsharded: torch.Tensor) -> torch.Tensor:
        """Return a view of this worker's shard of an unsharded tensor."""
        rows = shard_rows(len(unsharded), self.mesh_info.shard_mesh_size, self.mesh_info.shard_mesh_rank)
        return unsharded.data[rows.start : rows.stop]

    def _new_shard(self) -> DTensor:
        """Return this worker's shard of the unsharded weight as a DTensor, and set the sizes that FSDP2 would have."""
        shape = self.unsharded.shape
        shard = self._local_slice(self.unsharded).to(self.device, self._dtype)
        self.sharded_size = shard.shape
        self.padded_sharded_param_size = _padded_shard(shape, self.mesh_info.shard_mesh_size)
        return on_mesh(shard, shape, self.mesh_info.mesh)

    @property
    def is_view(self) -> bool:
        """Whether the master's shard shares its memory with the unsharded weight."""
        return storage_and_offset(local_shard_of(self.sharded_param)) == storage_and_offset(
            self._local_slice(self.unsharded)
        )

    def reshard_for(self, mesh_info: Any) -> None:
        """Reshard the master in place for other workers, from the values of the unsharded weight."""
        self.mesh_info = mesh_info
        self.sharded_param.grad = None
        make_alias_of(self.sharded_param, self._new_shard())

    def copy_to_weight(self) -> None:
        """Copy the changed master into this worker's shard of the unsharded weight, and mark that weight as stale."""
        self.is_stale = True
        self._version = self.sharded_param._version
        if not self.is_view:
            self._local_slice(self.unsharded).copy_(local_shard_of(self.sharded_param))

    def adopt_changes(self) -> None:
        """Copy the elements that the script has modified in the unsharded weight into its sharded master weight.

        The other elements keep their higher precision. If the script has changed the master itself, that is copied into
        the weight instead.
        """
        if self.sharded_param._version != self._version:  # through the groups of an optimizer
            self.copy_to_weight()
        elif not self.is_view:
            shard = local_shard_of(self.sharded_param)
            weight_slice = self._local_slice(self.unsharded).to(shard.device)
            shard.copy_(torch.where(shard.to(weight_slice.dtype) == weight_slice, shard, weight_slice))

    def assign(self, value: torch.Tensor) -> None:
        """Set both the unsharded weight and the master from an unsharded tensor."""
        self.unsharded.data.copy_(value.detach())
        local_shard_of(self.sharded_param).copy_(self._local_slice(value))

    def sync_requires_grad(self) -> None:
        """Give the unsharded weight and the master the same `requires_grad`, following the one that has changed.

        The script freezes the unsharded weight, and a state that is loaded freezes the master.
        """
        if self.unsharded.requires_grad != self.sharded_param.requires_grad:
            self.unsharded.requires_grad_(not self._is_trained)
            self.sharded_param.requires_grad_(not self._is_trained)
        self._is_trained = self.unsharded.requires_grad


class Bucket:
    """Masters whose weights are gathered together, and whose gradients are reduced together."""

    post_forward_mesh_info = None

    def __init__(self, masters: Sequence[Master]) -> None:
        self.fsdp_params = masters
        self.mesh_info = masters[0].mesh_info
        self.device = masters[0].unsharded.device

    def reshard(self) -> None:
        """Bring the masters' `requires_grad` up to date; the engine calls this before it reads the masters."""
        for master in self.fsdp_params:
            master.sync_requires_grad()

    def pack_gradients(self, gradients: Mapping[Master, torch.Tensor]) -> torch.Tensor:
        """Pack gradients into a row for each shard, as FSDP2 does to reduce them; zeros stand for missing gradients."""
        shards = self.mesh_info.shard_mesh_size
        trained = trained_params(self)
        shard_sizes = [master.padded_sharded_param_size.numel() for master in trained]
        buffer = scratch(shards * sum(shard_sizes), trained[0].unsharded.dtype, self.device).zero_().view(shards, -1)
        for master, buffer_slice in zip(trained, buffer.split(shard_sizes, 1), strict=True):
            if master in gradients:
                for in_buffer, in_gradient in _matching_views(buffer_slice, gradients[master].to_dense().contiguous()):
                    in_buffer.copy_(in_gradient)
        return buffer


def add_masters(
    model: nn.Module, mesh: DeviceMesh, excluded: Container[nn.Parameter], *, bf16: bool, offload: bool
) -> None:
    """Move a model's parameters to the mesh's device, one at a time, and give them sharded master weights.

    Nothing is sent. Parameters that are `excluded` get none; for `bf16` and `offload`, see `Master`.
    """
    unsharded_tensors = [
        unsharded for unsharded in model.parameters() if unsharded not in excluded and master_of(unsharded) is None
    ]
    if not unsharded_tensors:
        return
    mesh_info, device = mesh_info_of(mesh)
    by_trainability_and_dtype = dict[tuple[bool, torch.dtype], list[Master]]()
    for unsharded, region in zip(unsharded_tensors, regions_of(unsharded_tensors), strict=True):
        dtype_in_file = unsharded.dtype
        master: Any = Master(unsharded, mesh_info, device, bf16=bf16, offload=offload)
        if region is not None and master.sharded_param.dtype == dtype_in_file:
            source_regions[master] = region
        by_trainability_and_dtype.setdefault((unsharded.requires_grad, unsharded.dtype), []).append(master)
    limit = min(BUCKET_MAX, max(BUCKET_MIN, sum(unsharded.numel() for unsharded in unsharded_tensors) // BUCKETS))
    buckets = [
        Bucket(masters)
        for similar_masters in by_trainability_and_dtype.values()
        for masters in _split_into_buckets(similar_masters, limit)
    ]
    buckets_by_model.setdefault(model, []).extend(buckets)


def _split_into_buckets(masters: Sequence[Master], limit: int) -> list[list[Master]]:
    """Split the masters in order into buckets of at most `limit` elements; a larger master gets its own."""
    buckets = list[list[Master]]()
    capacity_left = -1  # so that the first master begins a bucket
    for master in masters:
        if master.unsharded.numel() > capacity_left:
            buckets.append([])
            capacity_left = limit
        buckets[-1].append(master)
        capacity_left -= master.unsharded.numel()
    return buckets


def remove_masters(model: nn.Module) -> None:
    """Free a model's master weights after its training, which leaves it a plain unsharded model."""
    for bucket in buckets_by_model.pop(model, ()):
        for master in bucket.fsdp_params:
            del _by_weight[id(master.unsharded)]
            free_parameter(master, master.device)


def master_of(parameter: Any) -> Master | None:
    """Return the sharded master weight of an unsharded parameter, or None if it has none."""
    return _by_weight.get(id(parameter))


def optimized(parameter: Any) -> Any:
    """Return the tensor that an optimizer has for a parameter: its master's sharded parameter, or else itself."""
    return parameter if (master := master_of(parameter)) is None else master.sharded_param


@contextmanager
def showing_masters(models: Iterable[nn.Module], *, are_written: bool = False) -> Generator[None]:
    """Let models have their masters as parameters in this context, as if FSDP2 had sharded them.

    With `are_written`, the masters are copied into the unsharded weights at its end.
    """
    parameter_dicts = [module._parameters for model in models if _by_weight for module in model.modules()]
    slots = [
        (parameters, name, master)
        for parameters in parameter_dicts
        for name in parameters
        if (master := master_of(parameters[name]))
    ]
    for parameters, name, master in slots:
        parameters[name] = master.sharded_param
    try:
        yield
    finally:
        for parameters, name, master in slots:
            parameters[name] = master.unsharded
            if are_written:
                master.copy_to_weight()


def all_gather_into(workers: CollectiveGroup, unsharded_tensors: Sequence[torch.Tensor]) -> None:
    """Fill unsharded tensors of one dtype with the local shards of all workers, by an all-gather.

    This worker's own shard stays, even if the gather fails.
    """
    if workers.size == 1:
        return
    shard_sizes = [_padded_shard(unsharded.shape, workers.size).numel() for unsharded in unsharded_tensors]
    local_buffer = scratch(sum(shard_sizes), unsharded_tensors[0].dtype, unsharded_tensors[0].device).zero_()
    for unsharded, local_slice in zip(unsharded_tensors, local_buffer.split(shard_sizes), strict=True):
        elements = unsharded.view(-1)[workers.rank * len(local_slice) :][: len(local_slice)]
        local_slice[: len(elements)].copy_(elements)
    buffer = scratch(workers.size * len(local_buffer), local_buffer.dtype, local_buffer.device).view(workers.size, -1)
    workers.all_gather(local_buffer, buffer.view(-1))
    buffer[workers.rank].copy_(local_buffer)
    for unsharded, buffer_slice in zip(unsharded_tensors, buffer.split(shard_sizes, 1), strict=True):
        for in_buffer, in_tensor in _matching_views(buffer_slice, unsharded):
            in_tensor.copy_(in_buffer)


def _padded_shard(shape: torch.Size, shards: int) -> torch.Size:
    """Return the shape of one shard of a tensor, padded so that all shards have equally many rows."""
    return torch.Size([math.ceil(shape[0] / shards), *shape[1:]])


def _matching_views(buffer_slice: torch.Tensor, unsharded: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield pairs of views of the same elements: in a buffer with a padded shard in each row, and in `unsharded`."""
    shard_size = buffer_slice.shape[1]
    num_full, rest = divmod(unsharded.numel(), shard_size or 1)
    yield buffer_slice[:num_full], unsharded.view(-1)[: num_full * shard_size].view(num_full, shard_size)
    if rest:
        yield buffer_slice[num_full, :rest], unsharded.view(-1)[-rest:]
