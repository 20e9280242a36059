"""Shard a model as its script has asked: by FSDP2's `fully_shard`, or only its master weights."""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import checkpoint
from torch.utils.hooks import RemovableHandle

from elaswave.base.log import log
from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_slice_of
from elaswave.engines.sharded.grid import Grid, fit_grid
from elaswave.engines.sharded.master_weights import add_masters, master_of, optimized
from elaswave.engines.sharded.optimizers.local_steps import use_shards
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.sharding import parallelism, tensor_parallel
from elaswave.integrations.sharding.fsdp1 import WrapPolicy
from elaswave.integrations.sharding.initial_weights import start_from_rank_0
from elaswave.integrations.sharding.pretrained import check_model_releases, end_loading, warn_if_held_whole
from elaswave.integrations.sharding.request import Groups, Sharding, Wrapping
from elaswave.job import Job
from elaswave.launch.worker import successor
from elaswave.launch.worker.arrival import hidden_variables, starts_as_main
from elaswave.script.variables.objects import is_of_script

# These have no `forward`, so they can't be blocks.
CONTAINERS = (nn.ModuleList, nn.ModuleDict, nn.ParameterList, nn.ParameterDict)
OWN_STEP = (
    "{name}.step is first tried on small parameters, and then gets plain tensors in place of the sharded ones, so that "
    "its results don't depend on the number of workers; see docs/sharded.md#optimizers"
)


_meshes = WeakKeyDictionary[Job, tuple[DeviceMesh, Groups | None]]()
# The hooks that cast the inputs of unsharded models to bfloat16.
input_casts = WeakKeyDictionary[nn.Module, RemovableHandle]()


def job_for_sharded_models(seed: int | None) -> Job:
    """Return the job of the script's sharded models, joining one for the first of them.

    A sharded model needs all workers as long as the script uses it, so all later sharded models share its job.
    """
    job = launched.held_job()
    return job if job is not None and job in _meshes else launched.hold_job(None, seed)


def mesh_of(job: Job, sharding: Sharding, device: torch.device) -> DeviceMesh:
    """Return the device mesh that all sharded models of a job share.

    The first call, before anything is kept, makes the job one of the sharded engine.
    """
    if job not in _meshes:
        _meshes[job] = _open_mesh(job, sharding, device), sharding.groups
    mesh, groups = _meshes[job]
    if groups != sharding.groups:
        reason = "must be the same for all sharded models of a script"
        raise NotElastic("parallelism_config", "changed", reason, "train the other model in a script of its own")
    return mesh


def _open_mesh(job: Job, sharding: Sharding, device: torch.device) -> DeviceMesh:
    """Create a job's device mesh for its present workers, and tell the user what runs in place of the request."""
    with launched.launcher_variables_restored():  # they tell which shard this worker begins with
        workers = job.mesh().size()
    if starts_as_main() and not successor.is_successor():
        if sharding.stays_whole:
            log.info(f"the sharded engine runs in place of {sharding.origin}, with whole weights on each worker")
        elif sharding.origin != "FSDP2" and sharding.groups is None:
            hidden = "" if sharding.zero else ", whose functions don't apply, so its framework says that FSDP is off"
            log.info(f"torch's FSDP2 runs in place of {sharding.origin}{hidden}")
        if sharding.without_effect:
            log.info(f"these options of {sharding.origin} have no effect here: {', '.join(sharding.without_effect)}")
    if sharding.groups is not None:
        return parallelism.open_mesh(sharding.groups, workers, device.type)
    per_node = int(hidden_variables.get("LOCAL_WORLD_SIZE", workers))
    shard_size = (per_node if sharding.shards_within_node else sharding.shard_size) or workers
    grid = fit_grid(Grid(replicas=2, shards=shard_size), workers)
    if grid.replicas == 1:
        return init_device_mesh(device.type, (workers,), mesh_dim_names=("shard",))
    return init_device_mesh(device.type, (grid.replicas, grid.shards), mesh_dim_names=("replicate", "shard"))


def shard_model(
    model: nn.Module,
    sharding: Sharding,
    mesh: DeviceMesh,
    *,
    optimizers: Iterable[torch.optim.Optimizer] = (),
    wrap_policy: WrapPolicy | None = None,
) -> None:
    """Shard a model in place, unless it is already.

    The model moves to the mesh's device block by block; on the meta device it stays there. Give it to `job.keep`, also
    if it isn't trained.

    Args:
        optimizers: optimizers made for the unsharded parameters; they get the sharded ones, and their states are
            sharded.
        wrap_policy: a framework's own wrapping policy, in place of that in `sharding`.
    """
    end_loading()
    check_model_releases(model)
    if sharding.is_tensor_parallel:
        mesh = tensor_parallel.adopt(model)
    if isinstance(model, fsdp.FSDPModule):
        return
    if any(isinstance(module, fsdp.FSDPModule) for module in model.modules()):
        reason = "has parts that are sharded already"
        raise NotElastic("model", type(model).__name__, reason, "save these with save_model, and load them again")
    if sharding.broadcasts_weights:
        start_from_rank_0(model)
    if sharding.stays_whole:
        _shard_only_master_weights(model, sharding, mesh)
        use_masters(optimizers)
        return
    if sharding.efficient_loading and starts_as_main() and not successor.is_successor():
        warn_if_held_whole(model)
    names = {parameter: name for name, parameter in model.named_parameters()}
    options: dict[str, Any] = {"mesh": mesh, "ignored_params": _unsharded_parameters(model, sharding, mesh)}
    if sharding.offload:
        options["offload_policy"] = fsdp.CPUOffloadPolicy(pin_memory=mesh.device_type != "cpu")
    if sharding.bf16:
        options["mp_policy"] = fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    for block in blocks_of(model, sharding, wrap_policy(model) if wrap_policy else None):
        if sharding.activation_checkpointing:
            recompute_activations(block, is_offloaded=sharding.offload_activations)
        _shard(block, reshard_after_forward=sharding.reshard_after_forward, **options)
    _shard(model, **options)
    if hasattr(model, "generate"):
        fsdp.register_fsdp_forward_method(model, "generate")
    sharded = dict(model.named_parameters())
    for optimizer in optimizers:
        use_shards(optimizer, {unsharded: sharded[name] for unsharded, name in names.items()})


def _shard_only_master_weights(model: nn.Module, sharding: Sharding, mesh: DeviceMesh) -> None:
    """Shard only a model's master weights, and keep its unsharded weights on each worker, as ZeRO-1 and 2 do."""
    left_out = _unsharded_parameters(model, sharding, mesh)
    add_masters(model, mesh, left_out, bf16=bool(sharding.bf16), offload=sharding.offload)
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, buffer.to(mesh.device_type))
    if sharding.bf16 and model not in input_casts:
        input_casts[model] = model.register_forward_pre_hook(_inputs_in_bf16, prepend=True, with_kwargs=True)


def _inputs_in_bf16(_: nn.Module, args: Any, options: Any) -> Any:
    return tree_map_only(torch.Tensor, lambda x: x.bfloat16() if x.is_floating_point() else x, (args, options))


def use_masters(optimizers: Iterable[Any]) -> None:
    """Give optimizers the master weights of the unsharded parameters that they were made for."""
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            if any(map(master_of, group["params"])) and hasattr(optimizer, "eval"):  # such as a schedule-free one
                reason = "changes the weights in train() and eval(), but ZeRO-1 and 2 gather them only after its step"
                remedy = "use ZeRO-3 or FSDP, or another optimizer"
                raise NotElastic("optimizer", type(optimizer).__name__, reason, remedy)
            for unsharded in filter(master_of, group["params"]):
                if state := optimizer.state.pop(unsharded, None):
                    master = optimized(unsharded)
                    optimizer.state[master] = {name: _like_master(value, master) for name, value in state.items()}
            group["params"] = [*map(optimized, group["params"])]


def tell_of_own_steps(optimizers: Iterable[Any]) -> None:
    """Warn a script whose own code defines an optimizer's `step` that this method won't get the sharded tensors."""
    for kind in map(type, optimizers):
        if is_of_script(getattr(kind.step, "__module__", "")):
            launched.role.tell(OWN_STEP.format(name=kind.__name__))


def _like_master(value: Any, master: Any) -> Any:
    """Return an entry of an optimizer's state sharded like the master weight, if it has that weight's shape.

    Some optimizers begin with a state, as Adagrad does.
    """
    if not isinstance(value, torch.Tensor) or value.shape != master.shape:
        return value
    return dtensor_like(local_slice_of(value, master).to(master.device, master.dtype, copy=True), master)


def _shard(module: nn.Module, **options: Any) -> None:
    """Apply `fully_shard` to a module; with mixed precision, first widen its trained weights to float32.

    They widen block by block, so that the whole model is never in float32.
    """
    if "mp_policy" in options:
        for parameter in module.parameters():
            if parameter.requires_grad and parameter.dtype != torch.float32:
                parameter.data = parameter.data.float()
    fsdp.fully_shard(module, **options)


def blocks_of(model: Any, sharding: Sharding, is_block: Callable[[nn.Module], bool] | None = None) -> list[nn.Module]:
    """Return the modules that are gathered one at a time, inner ones first.

    The root keeps parameters that several modules share, and the output layer, whose weight fused losses read directly.
    """
    is_block = is_block or _wrapping_policy(model, sharding)
    uses = _count_uses(model)
    head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None

    def can_be_gathered_alone(module: nn.Module) -> bool:
        is_private = all(uses[parameter] == count for parameter, count in _count_uses(module).items())
        has_head = any(inner is head for inner in module.modules())
        return is_private and not has_head and not isinstance(module, CONTAINERS)

    inner_modules = reversed([*model.modules()][1:])
    return [module for module in inner_modules if is_block(module) and can_be_gathered_alone(module)]


def _count_uses(module: nn.Module) -> Counter[nn.Parameter]:
    return Counter(parameter for _, parameter in module.named_parameters(remove_duplicate=False))


def _wrapping_policy(model: Any, sharding: Sharding) -> Callable[[nn.Module], bool]:
    """Return a function that tells whether a module is a block, by the wrapping that the script has asked for.

    Without class names from the script or the model, the entries of each `ModuleList` are the blocks.
    """
    if sharding.wrapping is Wrapping.ROOT_ONLY:
        return lambda _: False
    if sharding.wrapping is Wrapping.BY_SIZE:
        return _modules_by_size(model, sharding.min_parameters).__contains__
    present = {type(module).__name__ for module in model.modules()}
    for name in sharding.block_classes:
        if name not in present:
            raise ConfigError("transformer_layer_cls_to_wrap", name, "is the class of no module of the model")
    declared = {name for module in model.modules() for name in getattr(module, "_no_split_modules", None) or ()}
    if classes := {*sharding.block_classes} or declared:
        return lambda module: type(module).__name__ in classes
    return {layer for layers in model.modules() if isinstance(layers, nn.ModuleList) for layer in layers}.__contains__


def _modules_by_size(model: nn.Module, min_parameters: int) -> set[nn.Module]:
    """Return the modules that have at least `min_parameters`, not counting those in such modules within them."""
    chosen = set[nn.Module]()

    def parameters_left(module: nn.Module) -> int:
        count = sum(parameter.numel() for parameter in module.parameters(recurse=False))
        count += sum(map(parameters_left, module.children()))
        if not 0 < min_parameters <= count or isinstance(module, CONTAINERS):
            return count
        chosen.add(module)
        return 0

    parameters_left(model)
    return chosen


def _unsharded_parameters(model: nn.Module, sharding: Sharding, mesh: DeviceMesh) -> set[nn.Parameter]:
    """Return the parameters of ignored modules and those that FSDP2 can't gather, and move them to the device."""
    pattern = sharding.ignored_modules
    ignored = [module for name, module in model.named_modules() if pattern and re.fullmatch(pattern, name)]
    unsharded = {parameter for module in ignored for parameter in module.parameters()}
    unsharded |= {parameter for parameter in model.parameters() if not _can_be_sharded(parameter, sharding)}
    for parameter in unsharded:
        if not parameter.is_meta:
            parameter.data = parameter.data.to(mesh.device_type)
    return unsharded


def shards_all_trained(model: nn.Module, sharding: Sharding) -> bool:
    """Return whether it is certain that no trained parameter of a model will stay unsharded."""
    trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
    return not sharding.ignored_modules and all(_can_be_sharded(parameter, sharding) for parameter in trained)


def _can_be_sharded(parameter: nn.Parameter, sharding: Sharding) -> bool:
    """Return whether FSDP2 can shard a parameter: no scalar, no integers, and no packed weight that it would cast."""
    if hasattr(parameter, "quant_state"):  # 4 bits of bitsandbytes, packed into any type, which must not be converted
        return not (sharding.bf16 and parameter.dtype in (torch.float32, torch.float16))
    return parameter.ndim > 0 and parameter.is_floating_point()


def recompute_activations(module: nn.Module, *, is_offloaded: bool = False) -> None:
    """Turn activation checkpointing on for a module, leaving the names of its parameters as they are."""
    module.forward = partial(_recomputed, module.forward, is_offloaded)


def _recomputed(forward: Callable[..., Any], is_offloaded: bool, /, *args: Any, **options: Any) -> Any:
    """Call `forward` with activation checkpointing; with `is_offloaded`, the saved tensors go to host memory."""
    with torch.autograd.graph.save_on_cpu(pin_memory=True) if is_offloaded else nullcontext():
        return checkpoint(partial(forward, **options), *args, use_reentrant=False)
