"""Accelerate's `ParallelismConfig` with tensor or context parallelism: its mesh, and what scripts see of both."""

from typing import Any

from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
lazy from accelerate import ParallelismConfig
lazy from accelerate.utils import TorchContextParallelConfig

from elaswave.base.patches import Patch
from elaswave.engines.sharded.grid import Grid, fit_grid
from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.sharding.request import Groups
from elaswave.integrations.sharding.variables import show_plugins

PARALLELISM_CONFIG = Patch(
    name="parallelism-config",
    reads=(
        "torch.distributed.device_mesh:DeviceMesh.{_flatten, _get_root_mesh}",
        "accelerate.accelerator:Accelerator.{_prepare_device_mesh, _prepare_cp}",
    ),
    reason=(
        "Accelerate would build its mesh on a process group of fixed size, and divide the data by it. It gets the "
        "`parallelism_config` and a mesh of the job only after its construction."
    ),
    tested="accelerate",
    switch="Only with `tp_size` or `cp_size` above 1; `ELASWAVE_OWN_PROCESSES=1` leaves the script as it is.",
)


def grid_for(groups: Groups, workers: int) -> Grid:
    """Return how the present workers, which may be fewer or more than at the start, form replicas, shards and groups.

    Raises NotElastic if the script's degrees of parallelism don't fit the world size, or these workers.
    """
    degrees = f"tp_size={groups.tensor}, cp_size={groups.context}"
    if groups.world_size != launched.initial_workers():
        reason = f"needs {groups.world_size} processes with its data parallelism, and has {launched.initial_workers()}"
        remedy = "start that many, or change dp_shard_size or dp_replicate_size"
        raise NotElastic("parallelism_config", degrees, reason, remedy)
    if workers % groups.size:
        reason = f"needs groups of {groups.size}, but has {workers} workers"
        raise NotElastic("parallelism_config", degrees, reason, "start a multiple of that")
    return fit_grid(Grid(groups.replicas, groups.shards, groups.size, groups.context), workers)


def open_mesh(groups: Groups, workers: int, device_type: str) -> DeviceMesh:
    """Create the device mesh for tensor or context parallelism, and return the part of it that FSDP uses.

    Its root has Accelerate's dimensions, and always `dp_shard`, along which the job may grow.
    """
    PARALLELISM_CONFIG.check()
    grid = grid_for(groups, workers)
    asked = {"dp_replicate": groups.replicas, "dp_shard": groups.shards, "cp": groups.context, "tp": groups.tensor}
    names = [name for name, size in asked.items() if size > 1 or name == "dp_shard"]
    sizes = asked | {"dp_replicate": grid.replicas, "dp_shard": grid.shards}
    root = init_device_mesh(device_type, tuple(map(sizes.__getitem__, names)), mesh_dim_names=tuple(names))
    joint_dimensions = {
        "dp": ("dp_replicate", "dp_shard"),
        "dp_shard_cp": ("dp_shard", "cp"),
        "dp_cp": ("dp_replicate", "dp_shard", "cp"),
    }
    joint = {
        name: root[tuple(filter(names.__contains__, parts))]._flatten(name) for name, parts in joint_dimensions.items()
    }
    return root["dp_replicate", "dp_shard_cp"] if groups.replicas > 1 else joint["dp_shard_cp"]


def show_config(accelerator: Any, groups: Groups) -> None:
    """Give an accelerator a `ParallelismConfig` for these groups, so that its own code prepares models for them.

    The job still shares out the batches.
    """
    PARALLELISM_CONFIG.check()
    config = ParallelismConfig(
        dp_replicate_size=groups.replicas,
        dp_shard_size=groups.shards,
        tp_size=groups.tensor,
        cp_size=groups.context,
        sp_size=1,
        cp_handler=TorchContextParallelConfig(groups.rotation) if groups.context > 1 else None,
    )
    show_plugins(accelerator, parallelism_config=property(lambda _: config))
    accelerator._prepare_device_mesh = lambda: None
    accelerator._prepare_cp = lambda *objects: objects  # a Trainer prepares its loaders before there is a mesh


def show_mesh(accelerator: Any, of_fsdp: DeviceMesh) -> None:
    """Give an accelerator the root of FSDP's mesh as its `device_mesh`."""
    root = of_fsdp._get_root_mesh()
    vars(accelerator).pop("_prepare_cp", None)
    accelerator.parallelism_config.device_mesh = root
    show_plugins(accelerator, device_mesh=property(lambda _: root))
