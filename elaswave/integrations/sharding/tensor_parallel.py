"""Models that `from_pretrained` divides by their `tp_plan`. transformers' own code does that, on a mesh of the job.

One result differs from torchrun's. With accumulation, transformers adds the earlier gradients of norms within the
attention, as Qwen3 has them, once more for every tensor-parallel rank. Here each counts once. Tied weights are saved
once, where transformers saves them twice.
"""

import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
lazy from transformers.distributed.utils import TransformersDeviceMesh

from elaswave.base.patches import Patch
from elaswave.base.releases import installed
from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.sharding.parallelism import grid_for
from elaswave.integrations.sharding.request import Groups, Sharding
from elaswave.script.loop.steps.shared_batches import has_process_group

TENSOR_PARALLEL_MODELS = Patch(
    name="tensor-parallel-models",
    reads=(
        "transformers.distributed.mixin:initialize_distributed_mesh",
        "transformers.distributed.utils:TransformersDeviceMesh",
        "transformers.distributed.mixin:DistributedMixin.{gather_sharded_state_dict_for_save, "
        "barrier_after_gathered_checkpoint_save, _mesh_manager, _tp_size}",
    ),
    reason=(
        "`from_pretrained` would create a process group of fixed size for tensor parallelism, so the function that "
        "makes its mesh is replaced. Such a model's `save_pretrained` gets whole weights, and waits for nobody."
    ),
    tested="transformers",
    switch="Only for a model with `tp_size` above 1; `ELASWAVE_OWN_PROCESSES=1` leaves the script as it is.",
)

MIXIN = "transformers.distributed.mixin"
ORIGIN = "tensor parallelism of transformers"
REFUSED_STYLES = ("unit_colwise", "unit_rowwise", "packed_colwise", "packed_rowwise", "moe_tp_experts")
"""Styles of a tensor-parallel plan that are refused: they have their own meshes, or interleave their partners'
parts."""


@cache
def serve_meshes() -> None:
    """Make `from_pretrained` take its mesh for tensor parallelism from the job; call this before a model is loaded.

    A model that needs a process group and gets none here lets an unedited script fall back.
    """
    mixin: Any = sys.modules.get(MIXIN)
    is_tested = TENSOR_PARALLEL_MODELS.is_tested_with(installed("transformers") or "0.0")
    if is_tested and mixin is not None and not TENSOR_PARALLEL_MODELS.problem():
        mixin.initialize_distributed_mesh = partial(_meshes_of_job, mixin.initialize_distributed_mesh)


def _meshes_of_job(plain_meshes: Callable[[Any], Any], config: Any) -> Any:
    """Replace transformers' `initialize_distributed_mesh`: return the device, and meshes of the elastic job's ranks.

    This joins the job, as the model is sharded while it is loaded.
    """
    has_own_group = has_process_group() and launched.held_job() is None
    if config.tp_size == 1 or has_own_group or not launched.is_launcher_hidden():
        return plain_meshes(config)
    TENSOR_PARALLEL_MODELS.check()
    for name in ("pp_size", "ep_size"):
        if getattr(config, name) > 1:
            raise NotElastic(f"DistributedConfig.{name}", getattr(config, name), "is not elastic", "leave it out")
    job = launched.held_job() or launched.hold_job(None, None)
    if job._has_begun:
        reason = "comes after a training"
        raise NotElastic("from_pretrained", f"tp_size={config.tp_size}", reason, "load the model before the first one")
    if launched.role.job is None:
        launched.role.follow_job(job)
    with launched.launcher_variables_restored():  # they tell which shard this worker begins with
        world_mesh = job.mesh()
    grid = grid_for(_groups_of(config), world_mesh.size())
    device_type = world_mesh.device_type
    shape = 1, grid.replicas, grid.shards, grid.mp_size
    mesh = init_device_mesh(device_type, shape, mesh_dim_names=("pp", "dp_replicate", "fsdp", "tp"))
    return torch.empty(0, device=device_type).device, TransformersDeviceMesh(mesh, mesh)


def _groups_of(config: Any) -> Groups:
    return Groups(tensor=config.tp_size, replicas=config.dp_replicate_size, shards=config.fsdp_size)


def divided_part(model: Any) -> Any:
    """Return the module within a model that was loaded with tensor parallelism, or None."""
    modules = model.modules() if isinstance(model, nn.Module) else ()
    return next((module for module in modules if (vars(module).get("_tp_size") or 1) > 1), None)


def sharding_for(model: Any, asked: Sharding | None) -> Sharding | None:
    """Return the sharding that a model needs, given what its script has asked the framework for.

    Raises NotElastic if the two disagree.
    """
    part = divided_part(model)
    asked_size = asked.groups.tensor if asked is not None and asked.groups is not None else 1
    if part is None:
        if asked_size > 1:
            reason = "needs a model that from_pretrained has loaded with a DistributedConfig of that tp_size"
            raise NotElastic("parallelism_config.tp_size", asked_size, reason, "pass it as distributed_config")
        return asked
    groups = _groups_of(part.config.distributed_config)
    if asked is not None and asked_size != groups.tensor:
        reason = "excludes FSDP's and DeepSpeed's plugins and other degrees"
        remedy = "shard it by DistributedConfig(fsdp_size=...)"
        raise NotElastic("DistributedConfig.tp_size", groups.tensor, reason, remedy)
    _check_model(model, part)
    return Sharding(origin=ORIGIN, groups=groups)


def _check_model(model: Any, part: Any) -> None:
    """Raise NotElastic if a tensor-parallel model is wrapped, has adapters, is quantized, or has a refused style.

    `part` is the module within `model` that was loaded with tensor parallelism.
    """
    if part is not model or getattr(model, "_hf_peft_config_loaded", False):
        why = "has adapters, or lies within another module"
    elif getattr(model, "hf_quantizer", None) is not None:
        why = "is quantized"
    elif styles := sorted({*model.tp_plan.values()}.intersection(REFUSED_STYLES)):
        why = f"has the style {styles[0]} in its tp_plan"
    else:
        return
    reason = f"{why}, which is not elastic with tensor parallelism"
    raise NotElastic("model", type(part).__name__, reason, "use FSDP alone")


def adopt(model: Any) -> DeviceMesh:
    """Prepare a tensor-parallel model for training and saving in the job, and return the mesh for FSDP2.

    transformers leaves FSDP2 out if there is only one group.
    """
    model.load_state_dict({}, strict=False)  # only by this does FSDP2 find the parameters that loading has replaced
    # `save_pretrained` gets gathered weights and runs on one worker, so it must neither gather nor wait.
    model.gather_sharded_state_dict_for_save = lambda _, state, *__, **___: state
    model.barrier_after_gathered_checkpoint_save = lambda *_: None
    return model._mesh_manager.get_mesh("fsdp")
