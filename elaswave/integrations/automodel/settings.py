"""What becomes of a config of NeMo Automodel: what is refused, and the device mesh for the present workers."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from nemo_automodel.components.distributed.config import DistributedSetup
from nemo_automodel.components.distributed.mesh import MeshContext
from nemo_automodel.components.models.common import BackendConfig
from nemo_automodel.recipes._dist_utils import parse_distributed_section
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.utils.data import IterableDataset

from elaswave.engines.sharded.grid import Grid, fit_grid
from elaswave.errors import ConfigError
from elaswave.integrations.automodel.checkpoints import resumes_elastic_run
from elaswave.launch.worker.arrival import initial_workers

DEGREES = ("distributed.pp_size", "distributed.cp_size")
FEATURES = (
    *("fp8.enabled", "qat.enabled", "quantization", "model.backend.te_fp8", "model.backend.cuda_graph"),
    *("distributed.enable_async_tensor_parallel", "domain_mixture", "embedding_row_repair", "prewarm"),
    *("moe_metrics.enabled", "tool_call_eval.run_on_fsdp2", "step_scheduler.start_step", "step_scheduler.start_epoch"),
    *("distributed.moe.mp_policy", "distributed.moe.lm_head_precision"),
)
CHOICES = {
    "distributed.strategy": ("fsdp2",),
    "step_scheduler.preemption_signal": ("sigterm",),
    "dataloader.dataloader_type": (),  # of Megatron's data sets, which rank 0 builds for the others
}
AXES = ("pp", "dp_replicate", "dp_shard", "cp", "tp")
JOINT_AXES = {"dp": AXES[1:3], "dp_shard_cp": AXES[2:4], "dp_cp": AXES[1:4]}


def refusals(config: Any) -> Iterator[str]:
    """Yield the name of each thing in a config that keeps its recipe from being elastic."""
    yield from (f"{key} = {config.get(key)}" for key in DEGREES if (config.get(key) or 1) > 1)
    yield from (key for key in FEATURES if config.get(key))
    for key, accepted in CHOICES.items():
        if (value := config.get(key)) and str(value).lower() not in accepted:
            yield f"{key} = {value}"
    yield from (
        f"{key} = magi" for key in ("model.attn_implementation", "model.backend.attn") if config.get(key) == "magi"
    )
    if all((config.get(f"distributed.{key}") or 1) > 1 for key in ("ep_size", "tp_size")):
        yield "distributed.ep_size with tp_size"
    if (dispatcher := _dispatcher_with_kernels(config)) and not resumes_elastic_run(config):
        yield f"distributed.ep_size with another model.backend.dispatcher than torch ({dispatcher})"
    if getattr(config.get("model._target_"), "__name__", "") != "from_pretrained" and not config.get(
        "model.load_base_model"
    ):
        yield "a model with random weights"  # Automodel's own models draw them shard by shard
    optimizer = config.get("optimizer._target_")
    if not getattr(optimizer, "__module__", "").startswith("torch.optim."):
        yield f"the optimizer {getattr(optimizer, '__name__', optimizer)}"
    for key in ("dataset", "validation_dataset"):
        kind = config.get(f"{key}._target_")
        if config.get(f"{key}.streaming") or (isinstance(kind, type) and issubclass(kind, IterableDataset)):
            yield f"an iterable {key}"


def _dispatcher_with_kernels(config: Any) -> str:
    """Return the name of a dispatcher that sends tokens by its own kernels; empty if no tokens travel by one.

    Such kernels, as those of DeepEP, can't be aborted.
    """
    dispatcher = config.get("model.backend.dispatcher") or BackendConfig.dispatcher
    return dispatcher if dispatcher != "torch" and expert_parallel_degree(config) > 1 else ""


def expert_parallel_degree(config: Any) -> int:
    """Return the config's `ep_size`, or 1 if that doesn't divide the number of initial workers."""
    degree = config.get("distributed.ep_size") or 1
    return 1 if initial_workers() % degree else degree


def changes(config: Any) -> Iterator[str]:
    """Yield a text for each difference from plain Automodel that users must know."""
    if config.get("checkpoint.is_async"):
        yield "checkpoints are written synchronously"
    if (degree := config.get("distributed.ep_size") or 1) != expert_parallel_degree(config):
        yield f"experts are sharded like all other weights, as {degree} doesn't divide {initial_workers()} workers"
    if dispatcher := _dispatcher_with_kernels(config):
        yield f"the dispatcher is torch in place of {dispatcher}, as plain Automodel can't resume this checkpoint"


def deals_out_samples(config: Any) -> bool:
    """Return whether plain Automodel's `DistributedSampler` would put non-consecutive samples in a batch."""
    ranks = initial_workers() // (config.get("distributed.tp_size") or 1)
    return ranks > 1 and (config.get("step_scheduler.local_batch_size") or 1) > 1


def present_grid(config: Any) -> Grid:
    """Return the config's grid, fitted to the present workers: it has as many shards as there are workers for."""
    given = parse_distributed_section(config.distributed.to_dict())
    workers = dist.get_world_size()
    group = Grid.of_one_group(given["tp_size"], 1, expert_parallel_degree(config))
    if workers % group.mp_size:
        key = "distributed.ep_size" if group.experts > 1 else "distributed.tp_size"
        raise ConfigError(key, group.mp_size, f"can't divide {workers} workers; give one of their divisors")
    replicas = given["dp_replicate_size"] or 1
    shards = (given["dp_size"] or workers // group.tensor) // (replicas * group.batches)
    return fit_grid(replace(group, replicas=replicas, shards=max(1, shards)), workers)


def distributed_setup(config: Any, grid: Grid, device: torch.device, moe_mesh: DeviceMesh | None) -> DistributedSetup:
    """Build a `DistributedSetup` like Automodel's own, but with a mesh of the present workers."""
    given = parse_distributed_section(config.distributed.to_dict())
    shape = 1, grid.replicas, grid.shards * grid.batches, 1, grid.tensor
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=AXES)
    for name, axes in JOINT_AXES.items():
        mesh[axes]._flatten(name)
    return DistributedSetup(
        # With a group, Automodel neither makes one of gloo to wait in, nor broadcasts what each worker can read.
        mesh_context=MeshContext(device_mesh=mesh, moe_mesh=moe_mesh, process_group=dist.group.WORLD),
        strategy_config=given["strategy_config"],
        moe_parallel_config=None if moe_mesh is None else given["moe_parallel_config"],
        activation_checkpointing=given["activation_checkpointing"],
    )
