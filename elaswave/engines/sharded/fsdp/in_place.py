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
    local_shard_of,
    shard_rows,
    tensor_info_of,
)
from elaswave.engines.sharded.fsdp.held_tensors import free_local_shard
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.grid import Degrees
from elaswave.state.placeholders import ShardedTensorInfo


def reset_forward_backward(units: Sequence[tuple[Any, Unit]]) -> None:
    """Forget a forward or backward pass that the script may have left unfinished."""
    fsdp_units = [(module, unit) for module, unit in units if isinstance(unit, FSDPParamGroup)]
    contexts = dict.fromkeys(module._get_fsdp_state()._state_ctx for module, _ in fsdp_units)
    for state in (state for context in contexts for state in context.all_states):
        if state._is_root:  # it has no unit if its blocks have all parameters
            state._reset_iter_state()
    for _, unit in fsdp_units:
        unit._to_sharded()
        # what an error in backward has left would become part of the next gradients
        for fsdp_param in unit.fsdp_params:
            if hasattr(fsdp_param, "_unsharded_param"):
                fsdp_param._unsharded_param.grad = None


def reshard_units(units: Sequence[tuple[Any, Unit]]) -> None:
    """Reshard units in place for the current workers. Their local shards are zero until a state is loaded.

    Modules, parameters, and so what optimizers refer to, remain the same objects.
    """
    mesh_infos = dict[int, FSDPMeshInfo]()
    reset_forward_backward(units)
    for _, unit in units:
        mesh_info = unit.mesh_info
        if id(mesh_info.mesh) not in mesh_infos:  # the new info names no replicas, as the engine sums over them itself
            mesh_options = {"dp_mesh_dims": mesh_info.dp_mesh_dims, "spmd_mesh": mesh_info.spmd_mesh}
            mesh_infos[id(mesh_info.mesh)] = FSDPMeshInfo(
                mesh_info.mesh, shard_mesh_dim=mesh_info.shard_mesh_dim, **mesh_options
            )
        unit.mesh_info = mesh_infos[id(mesh_info.mesh)]
        if unit.post_forward_mesh_info is not None:
            unit.post_forward_mesh_info = unit.mesh_info
        for fsdp_param in unit.fsdp_params:
            if isinstance(unit, FSDPParamGroup):
                _reshard_parameter(fsdp_param, unit.mesh_info)
            else:
                fsdp_param.reshard_for(unit.mesh_info)


def _reshard_parameter(fsdp_param: Any, mesh_info: FSDPMeshInfo) -> None:
    """Reshard one of torch's `FSDPParam`s in place for the mesh in `mesh_info`; its new local shard is zero."""
    length, *other_dims = fsdp_param._orig_size
    num_shards = mesh_info.shard_mesh_size
    shard_rank = mesh_info.shard_mesh_rank
    fsdp_param.mesh_info = mesh_info
    fsdp_param._sharding_spec = _copy_without_caches(fsdp_param._sharding_spec)
    fsdp_param._sharding_spec_by_dtype.clear()
    if fsdp_param.is_dtensor:
        fsdp_param._unsharded_dtensor_spec = _copy_without_caches(fsdp_param._unsharded_dtensor_spec)
        if hasattr(fsdp_param, "_unsharded_param"):
            fsdp_param._unsharded_param._spec = _copy_without_caches(fsdp_param._unsharded_param._spec)
    fsdp_param.sharded_size = torch.Size([len(shard_rows(length, num_shards, shard_rank)), *other_dims])
    fsdp_param.padded_sharded_param_size = torch.Size([len(shard_rows(length, num_shards, 0)), *other_dims])
    padded = fsdp_param._sharded_param_data.new_zeros(fsdp_param.padded_sharded_param_size)
    if fsdp_param.pin_memory:
        padded = padded.pin_memory()
    fsdp_param._sharded_param_data = padded.view(-1)
    fsdp_param.sharded_param._local_tensor = padded.narrow(0, 0, fsdp_param.sharded_size[0])
    fsdp_param.sharded_param._spec = fsdp_param._sharding_spec
    fsdp_param.sharded_param.grad = None
    for index, output in enumerate(fsdp_param.all_gather_outputs):  # the same memory, so that views of it remain valid
        resized = output.new_empty(0).set_(output.untyped_storage(), 0, (padded.numel() * num_shards,), (1,))
        resized.untyped_storage().resize_(0)
        fsdp_param.all_gather_outputs[index] = resized


def _copy_without_caches(spec: DTensorSpec) -> DTensorSpec:
    """Return a copy of a spec without what it has cached for earlier workers of its mesh."""
    return DTensorSpec(spec.mesh, spec.placements, tensor_meta=spec.tensor_meta)


_original_impls = WeakKeyDictionary[Any, DTensor]()


def free_parameter(fsdp_param: Any, device: torch.device) -> None:
    """Free the local shard and gradient of an `FSDPParam`, until `reshard_units` gives it a shard on `device`."""
    parameter = fsdp_param.sharded_param
    parameter.grad = None
    free_local_shard(parameter)
    # A tensor's device is fixed, so its implementation is swapped. The original one has the hooks: it waits in
    # `_original_impls` until the parameter returns to its device.
    if parameter.device != device:
        if (other := _original_impls.pop(fsdp_param, None)) is None:
            other = _original_impls[fsdp_param] = dtensor_like(
                local_shard_of(parameter).new_empty((), device=device), parameter
            )
        torch._C._swap_tensor_impl(parameter, other.requires_grad_(parameter.requires_grad))
    if isinstance(fsdp_param, FSDPParam):
        fsdp_param._sharded_param_data = fsdp_param._sharded_param_data.new_empty(0, device=device)
    else:
        fsdp_param.device = device


DTensorSpecs = dict[Hashable, DTensorSpec]


def dtensor_specs_of(units: Sequence[tuple[Any, Unit]]) -> DTensorSpecs:
    """Return a DTensor spec for each way in which the units' parameters lie on their meshes, for `dtensor_for`.

    Those of experts are keyed by `_expert_spec_key`, the others by `divided_dim`.
    """
    specs = DTensorSpecs()
    for parameter in (fsdp_param.sharded_param for _, unit in units for fsdp_param in unit.fsdp_params):
        mesh = parameter.device_mesh
        if is_of_experts(mesh.mesh_dim_names):
            specs[_expert_spec_key(tensor_info_of(parameter, Degrees(experts=mesh.size(-1))))] = parameter._spec
        else:
            specs[tensor_info_of(parameter, Degrees()).divided_dim] = parameter._spec
    return specs


def _expert_spec_key(tensor_info: ShardedTensorInfo) -> Hashable:
    """Return a key that is equal for expert tensors of the same shape that are divided in the same way."""
    return tensor_info.shape, tensor_info.mp_size, tensor_info.divided_dim if tensor_info.mp_size > 1 else None


def dtensor_for(shard: torch.Tensor, tensor_info: ShardedTensorInfo, specs: DTensorSpecs) -> DTensor:
    """Wrap a local shard as the DTensor that `tensor_info` describes, on the mesh of the parameters of its kind."""
    size = torch.Size(tensor_info.shape)
    meta = TensorMeta(size, contiguous_strides(size), shard.dtype)
    like = specs.get(_expert_spec_key(tensor_info)) or specs[tensor_info.divided_dim]
    return DTensor(shard, DTensorSpec(like.mesh, like.placements, tensor_meta=meta), requires_grad=False)
