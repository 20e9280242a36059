"""Reshards FSDP2 units in place for another number of workers.

torch has no function for that, so this module sets the fields one by one.
`tests/unit/engines/sharded/test_torch_fsdp.py` names the fields that a newer torch has changed.
"""

from collections.abc import Hashable, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

from elaswave.engines.sharded.fsdp.dtensors import (
    contiguous_strides,
    dtensor_like,
    is_of_experts,
    leaf_of,
    local_shard_of,
    rows_of,
)
from elaswave.engines.sharded.fsdp.held_tensors import free_local_shard
from elaswave.engines.sharded.fsdp.unit_collectives import accumulates_apart
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.grid import Degrees
from elaswave.state.placeholders import ShardedLeaf


def end_passes(units: Sequence[tuple[Any, Unit]]) -> None:
    """Forget a forward or backward pass that the script may have left unfinished."""
    fsdp_units = [(module, unit) for module, unit in units if isinstance(unit, FSDPParamGroup)]
    contexts = dict.fromkeys(module._get_fsdp_state()._state_ctx for module, _ in fsdp_units)
    for state in (state for context in contexts for state in context.all_states):
        if state._is_root:  # it has no unit if its blocks have all parameters
            state._reset_iter_state()
    for _, unit in fsdp_units:
        unit._to_sharded()
        for part in unit.fsdp_params:  # what an error in backward has left would become part of the next gradients
            if hasattr(part, "_unsharded_param"):
                part._unsharded_param.grad = None
            if accumulates_apart(part):
                part.unsharded_accumulated_grad = None


def reshard_units(units: Sequence[tuple[Any, Unit]]) -> None:
    """Reshard units in place for the present members. Their local shards are zero until a state is loaded.

    Modules, parameters, and so what optimizers refer to, remain the same objects.
    """
    infos = dict[int, FSDPMeshInfo]()
    end_passes(units)
    for _, unit in units:
        info = unit.mesh_info
        if id(info.mesh) not in infos:  # the new info names no replicas, as the engine sums over them itself
            named = {"dp_mesh_dims": info.dp_mesh_dims, "spmd_mesh": info.spmd_mesh}
            infos[id(info.mesh)] = FSDPMeshInfo(info.mesh, shard_mesh_dim=info.shard_mesh_dim, **named)
        unit.mesh_info = infos[id(info.mesh)]
        if unit.post_forward_mesh_info is not None:
            unit.post_forward_mesh_info = unit.mesh_info
        for part in unit.fsdp_params:
            if isinstance(unit, FSDPParamGroup):
                _reshard_parameter(part, unit.mesh_info)
            else:
                part.reshard_for(unit.mesh_info)


def _reshard_parameter(part: Any, info: FSDPMeshInfo) -> None:
    """Reshard one of torch's `FSDPParam`s in place for the mesh in `info`; its new local shard is zero."""
    length, *rest = part._orig_size
    num_shards = info.shard_mesh_size
    index = info.shard_mesh_rank
    part.mesh_info = info
    part._sharding_spec = _uncached(part._sharding_spec)
    getattr(part, "_sharding_spec_by_dtype", {}).clear()  # from torch 2.15 on
    if part.is_dtensor:
        part._unsharded_dtensor_spec = _uncached(part._unsharded_dtensor_spec)
        if hasattr(part, "_unsharded_param"):
            part._unsharded_param._spec = _uncached(part._unsharded_param._spec)
    part.sharded_size = torch.Size([len(rows_of(length, num_shards, index)), *rest])
    part.padded_sharded_param_size = torch.Size([len(rows_of(length, num_shards, 0)), *rest])
    padded = part._sharded_param_data.new_zeros(part.padded_sharded_param_size)
    if part.pin_memory:
        padded = padded.pin_memory()
    part._sharded_param_data = padded.view(-1)
    part.sharded_param._local_tensor = padded.narrow(0, 0, part.sharded_size[0])
    part.sharded_param._spec = part._sharding_spec
    part.sharded_param.grad = None
    for number, output in enumerate(part.all_gather_outputs):  # the same memory, so that views of it remain valid
        resized = output.new_empty(0).set_(output.untyped_storage(), 0, (padded.numel() * num_shards,), (1,))
        resized.untyped_storage().resize_(0)
        part.all_gather_outputs[number] = resized


def _uncached(spec: DTensorSpec) -> DTensorSpec:
    """Return a copy of a spec without what it has cached for earlier members of its mesh."""
    return DTensorSpec(spec.mesh, spec.placements, tensor_meta=spec.tensor_meta)


_parked = WeakKeyDictionary[Any, DTensor]()


def free_parameter(part: Any, device: torch.device) -> None:
    """Free the local shard and gradient of an `FSDPParam`, until `reshard_units` gives it a shard on `device`."""
    parameter = part.sharded_param
    parameter.grad = None
    free_local_shard(parameter)
    # A tensor's device is fixed, so its implementation is swapped. The original one has the hooks: it waits in
    # `_parked` until the parameter returns to its device.
    if parameter.device != device:
        if (other := _parked.pop(part, None)) is None:
            other = _parked[part] = dtensor_like(local_shard_of(parameter).new_empty((), device=device), parameter)
        torch._C._swap_tensor_impl(parameter, other.requires_grad_(parameter.requires_grad))
    if isinstance(part, FSDPParam):
        part._sharded_param_data = part._sharded_param_data.new_empty(0, device=device)
    else:
        part.device = device


Kinds = dict[Hashable, DTensorSpec]


def kinds_of(units: Sequence[tuple[Any, Unit]]) -> Kinds:
    """Return a DTensor spec for each way in which the units' parameters lie on their meshes, for `dtensor_for`.

    Those of experts are keyed by `_kind_of_experts`, the others by `divided_dim`.
    """
    kinds = Kinds()
    for parameter in (part.sharded_param for _, unit in units for part in unit.fsdp_params):
        mesh = parameter.device_mesh
        if is_of_experts(mesh.mesh_dim_names):
            kinds[_kind_of_experts(leaf_of(parameter, Degrees(experts=mesh.size(-1))))] = parameter._spec
        else:
            kinds[leaf_of(parameter, Degrees()).divided_dim] = parameter._spec
    return kinds


def _kind_of_experts(leaf: ShardedLeaf) -> Hashable:
    """Return a key that is equal for expert tensors of the same shape that are divided in the same way."""
    return leaf.shape, leaf.partners, leaf.divided_dim if leaf.partners > 1 else None


def dtensor_for(shard: torch.Tensor, leaf: ShardedLeaf, kinds: Kinds) -> DTensor:
    """Wrap a local shard as the DTensor that `leaf` describes, on the mesh of the parameters of its kind."""
    size = torch.Size(leaf.shape)
    meta = TensorMeta(size, contiguous_strides(size), shard.dtype)
    like = kinds.get(_kind_of_experts(leaf)) or kinds[leaf.divided_dim]
    return DTensor(shard, DTensorSpec(like.mesh, like.placements, tensor_meta=meta), requires_grad=False)
