"""Makes and destroys torch's default process group, without any message between workers.

Every sharded job begins with `make_group`, so the patch that this whole package makes is declared and checked here.
"""

import os
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor.debug import _clear_sharding_prop_cache

from elaswave.base.heap import live_instances
from elaswave.base.patches import Patch
from elaswave.base.unpickling import restrict_peers

FSDP_RESHARDING = Patch(
    name="fsdp-resharding",
    reads=("gc:get_objects", "torch.distributed.distributed_c10d:_unregister_all_process_groups"),
    reason=(
        "torch can't reshard a model in place. This sets the private fields of FSDP2's units, device meshes and "
        "DTensors, changes their classes, and searches the heap for them."
    ),
    tested="torch",
    switch="Only in a job that uses `fully_shard` or `job.mesh`; run the script unedited instead.",
)

BACKEND = "elaswave"


def make_group(group: dist.ProcessGroup, first_name: int = 0) -> None:
    """Make `group` torch's default process group, without any message.

    torch names groups by counting them, here from `first_name` on.
    """
    FSDP_RESHARDING.check()
    restrict_peers()
    if dist.is_initialized():
        dist.destroy_process_group()
    distributed_c10d._world.pg_names.clear()  # groups of a framework's ranks take other names when they are next used
    distributed_c10d._unregister_all_process_groups()
    if BACKEND not in dist.Backend.backend_list:
        devices = ["cpu", *({accelerator.type} if (accelerator := torch.accelerator.current_accelerator()) else ())]
        dist.Backend.register_backend(BACKEND, lambda *_: _group_to_return[-1], extended_api=True, devices=devices)
    _clear_sharding_prop_cache()  # its keys don't tell meshes of one size apart, though this worker's rank may differ
    _group_to_return[:] = [group]  # the backend's factory above returns this group
    distributed_c10d._world.group_count = first_name
    _init_process_group(BACKEND, store=dist.HashStore(), rank=group.rank(), world_size=group.size())


_group_to_return = list[dist.ProcessGroup]()
ended_meshes = WeakValueDictionary[int, DeviceMesh]()  # by identity: they equal later meshes of their size
_init_process_group = dist.init_process_group  # a job replaces it for scripts


def leave_group() -> None:
    """Destroy the default process group for good, and mark all device meshes as ended.

    torch's caches keep these meshes alive, and a later job must not take them for its own.
    """
    ended_meshes.update((id(mesh), mesh) for mesh in live_instances(DeviceMesh))
    dist.destroy_process_group()


def name_of_group(group: dist.ProcessGroup) -> str:
    """Return the name by which C++ finds a process group; torch doesn't tell it to groups written in Python.

    Empty while the group is destroyed.
    """
    return distributed_c10d._world.pg_names.get(group, "")


def in_backward() -> bool:
    """Return whether this thread runs a backward pass, as autograd's thread for each device does for the script's."""
    return torch._C._current_graph_task_id() != -1


def launcher_variable(name: str) -> str:
    """Return the launcher's `RANK` or `WORLD_SIZE`, or its value for a single process if it is not set."""
    return os.environ.get(name, {"RANK": "0", "WORLD_SIZE": "1"}[name])
