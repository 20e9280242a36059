"""Finds the FSDP2 units of models, and refuses those that use unsupported features.

A unit is a group of parameters that FSDP2 gathers together.
"""

from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo
from torch.distributed.tensor import Shard

from elaswave.engines.sharded.fsdp.default_group import BACKEND
from elaswave.errors import NotElastic

Unit = Any  # torch's FSDPParamGroup, or a `master_weights.Bucket`: parameters that are gathered together

buckets_by_model = WeakKeyDictionary[nn.Module, list[Unit]]()  # of the models that stay unsharded


def units_of(modules: Sequence[nn.Module]) -> list[tuple[Any, Unit]]:
    """Return the FSDP2 units and the buckets of models; raise ConfigError if a unit is not supported.

    Each unit is paired with its first module, and each bucket with itself.
    """
    units = []
    for module in (submodule for root in modules for submodule in root.modules() if isinstance(submodule, FSDPModule)):
        for unit in module._get_fsdp_state()._fsdp_param_groups:
            if module is unit.modules[0]:
                _check(module, unit)
                units.append((module, unit))
    buckets = (
        bucket for root in modules for submodule in root.modules() for bucket in buckets_by_model.get(submodule, ())
    )
    return units + [(bucket, bucket) for bucket in dict.fromkeys(buckets)]


def name_of_module(module: Any) -> str:
    return type(module).__name__.removeprefix("FSDP")


def block_names(models: Sequence[nn.Module]) -> dict[nn.Module, str]:
    """Return a unique name for each module of these models, such as `Llama.layers.3`."""
    names = dict[nn.Module, str]()
    for number, model in enumerate(models, 1):
        for path, module in model.named_modules(prefix=name_of_module(model)):
            names.setdefault(module, path if number == 1 else f"{path} of model {number}")
    return names


def _check(module: FSDPModule, unit: Unit) -> None:
    """Raise NotElastic if a unit uses a feature of `fully_shard` that is not supported."""
    mp_size = dist.get_world_size() // unit.mesh_info.mesh.size()
    # the number of workers in the mesh of a gathered parameter
    unsharded_mesh_size = dist.get_world_size() if unit.mesh_info.is_spmd_mesh else mp_size
    if dist.get_backend(unit.mesh_info.mesh.get_group(0)) != BACKEND:
        reason = "is on a process group of its own"
        remedy = "leave out init_process_group, as ew.join() takes its place"
    elif not isinstance(unit.mesh_info, FSDPMeshInfo):
        reason = "has a mesh without shards, which is not supported"
        remedy = "shard it over some workers"
    elif (dims := unit.mesh_info.dp_mesh_dims) and max(len(dims.shard_names), len(dims.replicate_names)) > 1:
        reason = "has several dimensions of one kind in dp_mesh_dims"
        remedy = "give one of each, or a flattened mesh in their place"
    elif unit.post_forward_mesh_info not in (None, unit.mesh_info):
        reason = "has a number as reshard_after_forward"
        remedy = "give True or False"
    elif any(fsdp_param.fsdp_placement.dim for fsdp_param in unit.fsdp_params):
        reason = "is cut along another dimension than the first"
        remedy = "leave out shard_placement_fn"
    elif any(hasattr(fsdp_param._sharded_local_tensor, "fsdp_pre_all_gather") for fsdp_param in unit.fsdp_params):
        reason = "has parameters of a special type, as for float8, which is not supported yet"
        remedy = "use plain ones"
    elif any(fsdp_param.sharded_param.grad_dtype != fsdp_param.sharded_param.dtype for fsdp_param in unit.fsdp_params):
        # such parameters change their places in the buffer of gradients
        reason = "has parameters with a grad_dtype of their own"
        remedy = "leave that out, as gradients are summed exactly"
    elif any(
        fsdp_param.is_dtensor and fsdp_param._unsharded_dtensor_spec.mesh.size() != unsharded_mesh_size
        for fsdp_param in unit.fsdp_params
    ):
        reason = "has another mesh than its layers"
        remedy = "give fully_shard all workers but the tensor-parallel partners"
    else:
        for fsdp_param in unit.fsdp_params:
            if fsdp_param.is_dtensor:
                _check_even(module, fsdp_param, mp_size)
        return
    raise NotElastic("fully_shard", name_of_module(module), reason, remedy)


def _check_even(module: Any, fsdp_param: Any, mp_size: int) -> None:
    """Raise NotElastic if the tensor-parallel ranks can't evenly split one of torch's `FSDPParam`s."""
    spec = fsdp_param._unsharded_dtensor_spec
    sizes = [spec.shape[placement.dim] for placement in spec.placements if isinstance(placement, Shard)]
    if not sizes or sizes[0] % mp_size == 0:
        return
    name = next(
        (name for name, parameter in module.named_parameters() if parameter is fsdp_param.sharded_param), "a weight"
    )
    reason = f"has {name} of shape {tuple(spec.shape)}, which {mp_size} tensor-parallel partners can't divide evenly"
    remedy = f"pad {sizes[0]} to {-(-sizes[0] // mp_size) * mp_size}, or leave this layer out of parallelize_module"
    raise NotElastic("fully_shard", name_of_module(module), reason, remedy)


def trained_params(unit: Unit) -> list[Any]:
    """Return the `FSDPParam`s of a unit whose gradients are reduced."""
    return [fsdp_param for fsdp_param in unit.fsdp_params if fsdp_param.sharded_param.requires_grad]
