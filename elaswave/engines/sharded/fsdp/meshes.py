"""Reads the grid of workers from a script's device meshes, and rebuilds these meshes when the workers change."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.distributed._mesh_layout import _FlatLayout, _MeshLayout
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, HSDPMeshInfo
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup

from elaswave.base.heap import live_instances
from elaswave.engines.sharded.fsdp.default_group import BACKEND, ended_meshes
from elaswave.engines.sharded.fsdp.dtensors import is_of_experts
from elaswave.engines.sharded.fsdp.unit_collectives import AlwaysReduces
from elaswave.engines.sharded.fsdp.units import Unit, name_of_module
from elaswave.engines.sharded.grid import AXES_BY_NAME, Grid
from elaswave.errors import NotElastic


def mesh_info_of(mesh: DeviceMesh) -> tuple[FSDPMeshInfo, torch.device]:
    """Return the mesh info that `fully_shard` would make for a mesh, and this worker's device.

    The mesh is one of shards, or of replicas and shards.
    """
    is_hybrid = mesh.ndim == 2
    mesh_info = (
        HSDPMeshInfo(mesh, shard_mesh_dim=1, replicate_mesh_dim=0)
        if is_hybrid
        else FSDPMeshInfo(mesh, shard_mesh_dim=0)
    )
    return mesh_info, torch.empty(0, device=mesh.device_type).device


def find_unregistered_and_meshes(known: Sequence[tuple[Any, Unit]]) -> tuple[str, list[DeviceMesh]]:
    """Search the heap, and return the name of a sharded module that is not `known`, if any, and all device meshes."""
    known_ids = {id(unit) for _, unit in known}
    unit_classes = FSDPParamGroup, AlwaysReduces
    instances = live_instances(DeviceMesh, *unit_classes)
    units = (instance for instance in instances if type(instance) in unit_classes and id(instance) not in known_ids)
    name = next((name_of_module(instance.modules[0]) for instance in units), "")
    return name, [
        instance for instance in instances if type(instance) is DeviceMesh and id(instance) not in ended_meshes
    ]


def grid_of(units: Sequence[tuple[Any, Unit]], context: int = 1) -> Grid:
    """Return the grid into which the script has divided its workers.

    Raises NotElastic unless all units agree, except for those of experts.
    """
    workers = dist.get_world_size()
    replicas = set[int]()
    tp_sizes = set[int]()
    ep_sizes = set[int]()
    for _, unit in units:
        mesh_info = unit.mesh_info
        replicas.add(1 if mesh_info.replicate_mesh_dim is None else mesh_info.mesh.size(mesh_info.replicate_mesh_dim))
        for fsdp_param in unit.fsdp_params:
            degrees = ep_sizes if is_of_experts(fsdp_param.sharded_param.device_mesh.mesh_dim_names) else tp_sizes
            degrees.add(workers // mesh_info.mesh.size())
    if max(len(replicas), len(tp_sizes), len(ep_sizes)) > 1:
        raise NotElastic("fully_shard", "the models", "have different meshes", "use one for all, and one for experts")
    group = Grid.of_one_group(max(tp_sizes, default=1), context, max(ep_sizes, default=1))
    return replace(group, replicas=max(replicas), shards=workers // (max(replicas) * group.mp_size))


def context_of(meshes: Sequence[DeviceMesh], units: Sequence[tuple[Any, Unit]]) -> int:
    """Return the degree of context parallelism.

    It is the size of a mesh dimension with such a name, right before that of tensor parallelism.
    """
    grid = grid_of(units)
    sizes = [
        size
        for mesh in meshes
        for name, size, distance in _dimensions_of(mesh)
        if AXES_BY_NAME.get(name or "") == "context" and distance == grid.tensor
    ]
    context = max(sizes, default=1)
    if grid.replica_size % (context * grid.tensor):
        reason = "must shard over the context-parallel workers, too"
        raise NotElastic("fully_shard", f"cp={context}", reason, "give it a mesh that has them among its shards")
    return context


def _dimensions_of(mesh: DeviceMesh) -> Iterator[tuple[str | None, int, int]]:
    """Yield the name and the size of each dimension of a mesh, and the distance between its ranks."""
    for name, dimension in zip(mesh.mesh_dim_names or [None] * mesh.ndim, mesh._layout, strict=True):
        yield name, dimension.numel(), dimension.stride[0] if dimension.stride else 0


class Meshes:
    """The device meshes of a script, which remain the same objects when the workers change.

    Attributes:
        first_name: the number from which torch names the current workers' process groups; lower ones stay the names of
            the script's own groups.
    """

    def __init__(self) -> None:
        """Begin without meshes; `learn` adds those of the script."""
        # each mesh, with the grid's axes for each dimension
        self._meshes_with_axes: list[tuple[DeviceMesh, list[str]]] = []
        self._groups = dict[dist.ProcessGroup, str]()  # the axes of the script's original groups, which layers keep
        self._names = dict[str, dist.ProcessGroup]()  # these groups by original name, as some layers keep only that
        self.first_name = 0

    def learn(self, meshes: Sequence[DeviceMesh], units: Sequence[tuple[Any, Unit]], grid: Grid) -> None:
        """Record which axes of the `Grid` the dimensions of new meshes stand for, so that `renew` can rebuild them.

        `grid`: that of the current workers.
        """
        axes_by_name: dict[str | None, str] = {None: "shards"}
        for _, unit in units:
            mesh_info = unit.mesh_info
            shard_axes = grid.shard_axes(mesh_info.shard_mesh_size)
            for axis, dim in (("replicas", mesh_info.replicate_mesh_dim), (shard_axes, mesh_info.shard_mesh_dim)):
                if dim is not None:
                    axes_by_name[(mesh_info.mesh.mesh_dim_names or [None] * mesh_info.mesh.ndim)[dim]] = axis
        if grid.mp_size > 1 and not self._meshes_with_axes:
            self.first_name = distributed_c10d._world.group_count
        known = {id(mesh) for mesh, _ in self._meshes_with_axes}
        for mesh in meshes:
            if id(mesh) not in known:
                axes = [_axes_of(grid, axes_by_name, *dimension) for dimension in _dimensions_of(mesh)]
                self._meshes_with_axes.append((mesh, axes))
                self._record_groups(mesh, axes, grid)

    def _record_groups(self, mesh: DeviceMesh, axes: Sequence[str], grid: Grid) -> None:
        """Record the process group of each dimension of a mesh, with its axes.

        Dimensions that span all workers share the default group; in a batch it stands for the inner dimension.
        """
        for name, dimension in zip(getattr(mesh, "_dim_group_names", ()), axes, strict=False):
            group = mesh._get_root_mesh()._pg_registry.get(name)
            is_alive = group in distributed_c10d._world.pg_map  # torch's caches keep the meshes of earlier trainings
            is_job_group = dimension and group is not None and is_alive and dist.get_backend(group) == BACKEND
            if is_job_group and self._groups.get(group) not in grid.inner_axes:
                self._groups[group] = dimension
                self._names[name] = group

    def renew(self, grid: Grid, rank: int) -> None:
        """Rebuild all meshes and their process groups in place, for the current workers."""
        groups = {
            axes: cast(dist.ProcessGroup, dist.new_group([*grid.ranks_along(axes, rank)]))
            for axes in ("", *grid.all_axes)
        }
        for group, axes in self._groups.items():
            _alias_group(group, groups[axes])
        # Model-parallel layers may look their group up by its original name.
        for name in self._names.keys() - distributed_c10d._world.pg_names.values() if self.first_name else ():
            distributed_c10d._register_process_group(cast(Any, name), groups[self._groups[self._names[name]]])
        ranks = torch.arange(grid.size, dtype=torch.int)
        for mesh, axes in self._meshes_with_axes:
            flatten_mapping = mesh._flatten_mapping
            root = mesh._root_mesh
            names = mesh._mesh_dim_names
            layout = _MeshLayout([_FlatLayout(*grid.stride(dimension)) for dimension in axes])
            private_options = {"_layout": layout, "_rank_map": ranks, "_root_mesh": root, "_init_backend": False}
            DeviceMesh.__init__(mesh, mesh.device_type, mesh_dim_names=names, **private_options)
            mesh._flatten_mapping = flatten_mapping
            mesh._dim_group_names = [groups[dimension].group_name for dimension in axes]
            mesh._pg_registry = {group.group_name: group for group in groups.values()}


def _axes_of(grid: Grid, fsdp_axes: Mapping[str | None, str], name: str | None, size: int, distance: int) -> str:
    """Return the axes that a mesh's dimension stands for; raise NotElastic if there are none.

    `fsdp_axes`: by name, the axes of the dimensions that `fully_shard` was given.
    """
    if size == 1 or (name in fsdp_axes and grid.stride(fsdp_axes[name]) == (size, distance)):
        return fsdp_axes.get(name, "")
    if axes := grid.axes_of(size, distance, name):
        return axes
    reason = (
        "is none of replicas, shards, `cp` and tensor parallelism, in this order; nor `ep`, as the last of its mesh"
    )
    remedy = "name and order the dimensions in that way, see docs/sharded.md"
    raise NotElastic("init_device_mesh", f"dimension {name or f'of size {size}'}", reason, remedy)


def _alias_group(old: dist.ProcessGroup, new: dist.ProcessGroup) -> None:
    """Let a group of earlier workers be another name for one of the current workers."""
    vars(old).update(vars(new))
    world = distributed_c10d._world
    for table in cast(Any, (world.pg_map, world.pg_names, world.pg_group_ranks, world.pg_backend_config)):
        table[old] = table[new]
