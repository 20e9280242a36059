"""All uses of the private parts of torch 2.13 to 2.16 in this package, except what `torch_patches` replaces.

torch has no function that cuts a model of FSDP2 anew in place, for another number of workers. What it would have to do
stands here, field by field; `tests/unit/sharded/test_torch_fsdp.py` names the fields that a newer torch has changed.
"""

import os
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from itertools import dropwhile, repeat
from operator import attrgetter
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import distributed_c10d
from torch.distributed._mesh_layout import _FlatLayout, _MeshLayout
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_api import AllGather, ReduceScatter
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, HSDPMeshInfo
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
from torch.distributed.tensor import DTensor, Placement, Replicate, Shard
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.distributed.tensor.placement_types import _StridedShard
from torch.utils.hooks import RemovableHandle

from elaswave.base.heap import live_instances
from elaswave.base.patches import Patch
from elaswave.engines.sharded.grid import AXES_BY_NAME, Degrees, Grid
from elaswave.errors import NotElastic
from elaswave.state.states import WHOLE, ShardedLeaf

FSDP_RESHARDING = Patch(
    name="fsdp-resharding",
    reads=("gc:get_objects", "torch.distributed.distributed_c10d:_unregister_all_process_groups"),
    reason=(
        "torch can't reshard a model in place. This sets the private fields of FSDP2's units, device meshes and "
        "DTensors, changes their classes, and searches the heap for them."
    ),
    tested="torch for fully_shard",
    switch="Only in a job that uses `fully_shard` or `job.mesh`; run the script unedited instead.",
)

BACKEND = "elaswave"
Unit = Any  # torch's FSDPParamGroup, or a `master_weights.Bucket`: parameters that are gathered together

buckets = WeakKeyDictionary[nn.Module, list[Unit]]()  # of the models that stay whole

__all__ = ["AllGather", "ReduceScatter"]


def rows_of(length: int, parts: int, index: int) -> range:
    """Return the rows of shard `index`, as torch cuts a tensor of this length into `parts` chunks."""
    width = -(-length // parts)
    return range(min(index * width, length), min((index + 1) * width, length))


def rows_in(leaf: ShardedLeaf, grid: Grid, rank: int) -> range:
    """Return a rank's rows of the piece of a tensor that model parallelism has left to it."""
    return rows_of(leaf.partner_shape[0], grid.num_parts // leaf.partners, grid.part_of(rank) // leaf.partners)


# -- the default process group -------------------------------------------------------------------------------------


def make_group(group: dist.ProcessGroup, first_name: int = 0) -> None:
    """Make `group` torch's default process group, without any message.

    torch names groups by counting them, here from `first_name` on.
    """
    FSDP_RESHARDING.check()
    if dist.is_initialized():
        dist.destroy_process_group()
    distributed_c10d._world.pg_names.clear()  # groups of a framework's ranks take other names when they are next used
    distributed_c10d._unregister_all_process_groups()
    if BACKEND not in dist.Backend.backend_list:
        devices = ["cpu", *({accelerator.type} if (accelerator := torch.accelerator.current_accelerator()) else ())]
        dist.Backend.register_backend(BACKEND, lambda *_: _making[-1], extended_api=True, devices=devices)
    _clear_sharding_prop_cache()  # to torch, meshes of one size are equal whatever rank this worker has there
    _making[:] = [group]
    distributed_c10d._world.group_count = first_name
    _init_process_group(BACKEND, store=dist.HashStore(), rank=group.rank(), world_size=group.size())


_making = list[dist.ProcessGroup]()
_ended_meshes = WeakValueDictionary[int, DeviceMesh]()  # by identity: they equal later meshes of their size
_init_process_group = dist.init_process_group  # a job replaces it for scripts


def leave_group() -> None:
    """Destroy the default process group for good, and mark all device meshes as ended.

    torch's caches keep these meshes alive, and a later job must not take them for its own.
    """
    _ended_meshes.update((id(thing), thing) for thing in live_instances(DeviceMesh))
    dist.destroy_process_group()


def name_of(group: dist.ProcessGroup) -> str:
    """Return the name by which C++ finds a process group; torch doesn't tell it to groups written in Python.

    Empty while the group is destroyed.
    """
    return distributed_c10d._world.pg_names.get(group, "")


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    return bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def make_innermost(optimizer: Any, before: RemovableHandle, after: RemovableHandle) -> None:
    """Let two hooks of an optimizer run right before and after its step, within all others."""
    optimizer._optimizer_step_pre_hooks.move_to_end(before.id)
    optimizer._optimizer_step_post_hooks.move_to_end(after.id, last=False)


def in_backward() -> bool:
    """Return whether this thread runs a backward pass, as autograd's thread for each device does for the script's."""
    return torch._C._current_graph_task_id() != -1


def launched(name: str) -> str:
    """Return the launcher's `RANK` or `WORLD_SIZE`, or its value for a single process if it is not set."""
    return os.environ.get(name, {"RANK": "0", "WORLD_SIZE": "1"}[name])


def own_rows(tensor: torch.Tensor) -> torch.Tensor:
    """Return this worker's local shard of a sharded tensor, detached but in the same memory."""
    return cast(DTensor, tensor)._local_tensor.detach()


local_of: Callable[[Any], torch.Tensor] = attrgetter("_local_tensor")
"""Returns the very tensor that a sharded tensor holds: quicker than `own_rows`, but its shape must not be changed."""

Sharding = tuple[tuple[Placement, ...], torch.Size, torch.dtype, tuple[str, ...] | None]
sharding_of: Callable[[Any], Sharding] = attrgetter("_spec.placements", "shape", "dtype", "_spec.mesh._mesh_dim_names")


def _is_of_experts(dimension_names: tuple[str, ...] | None) -> bool:
    """Return whether a tensor on a mesh with these dimensions is divided by expert parallelism, and then sharded."""
    return (
        dimension_names is not None and len(dimension_names) > 1 and AXES_BY_NAME.get(dimension_names[-1]) == "experts"
    )


def leaf_of(tensor: torch.Tensor, degrees: Degrees) -> ShardedLeaf:
    """Return the description of how a tensor of a sharded model is divided among the workers."""
    return leaf_for(sharding_of(tensor), degrees)


@lru_cache(maxsize=1 << 10)
def leaf_for(sharding: Sharding, degrees: Degrees) -> ShardedLeaf:
    """Return the `ShardedLeaf` for a sharding; raise NotElastic unless it shards dimension 0."""
    placements, shape, dtype, dimension_names = sharding
    partners = degrees.experts if _is_of_experts(dimension_names) else degrees.tensor
    rows, *more = [*dropwhile(lambda placement: placement == Replicate(), placements)] or [None]
    if not isinstance(rows, Shard | _StridedShard) or rows.dim or len(more) > 1:
        reason = "is a DTensor that isn't sharded on dimension 0"
        raise NotElastic("job.keep", str(placements), reason, "keep its full_tensor()")
    along = None if not more else more[0].dim if isinstance(more[0], Shard) else WHOLE
    return ShardedLeaf(tuple(shape), dtype, partners, along)


def part_of(whole: torch.Tensor, like: Any) -> torch.Tensor:
    """Return this worker's part of an unsharded tensor, as a view that is cut like the sharded tensor `like`.

    Tensor-parallel partners divide the tensor first, then it is sharded by rows.
    """
    places = [*zip(like.placements, like.device_mesh.shape, like.device_mesh.get_coordinate() or (), strict=True)]
    for placement, parts, index in reversed(places):
        if isinstance(placement, Shard | _StridedShard):
            rows = rows_of(whole.shape[placement.dim], parts, index)
            whole = whole.narrow(placement.dim, rows.start, len(rows))
    return whole


# -- models --------------------------------------------------------------------------------------------------------


def units_of(modules: Sequence[nn.Module]) -> list[tuple[Any, Unit]]:
    """Return the FSDP2 units and the buckets of models; raise ConfigError if a unit is not supported.

    Each unit is paired with its first module, and each bucket with itself.
    """
    units = []
    for module in (inner for root in modules for inner in root.modules() if isinstance(inner, FSDPModule)):
        for unit in module._get_fsdp_state()._fsdp_param_groups:
            if module is unit.modules[0]:
                _check(module, unit)
                units.append((module, unit))
    of_whole_models = (bucket for root in modules for inner in root.modules() for bucket in buckets.get(inner, ()))
    return units + [(bucket, bucket) for bucket in dict.fromkeys(of_whole_models)]


def info_of(mesh: DeviceMesh) -> tuple[FSDPMeshInfo, torch.device]:
    """Return the mesh info that `fully_shard` would make for a mesh, and this worker's device.

    The mesh is one of shards, or of replicas and shards.
    """
    is_hybrid = mesh.ndim == 2
    info = (
        HSDPMeshInfo(mesh, shard_mesh_dim=1, replicate_mesh_dim=0)
        if is_hybrid
        else FSDPMeshInfo(mesh, shard_mesh_dim=0)
    )
    return info, torch.empty(0, device=mesh.device_type).device


def on_mesh(rows: torch.Tensor, shape: torch.Size, mesh: DeviceMesh) -> DTensor:
    """Wrap a local shard as a DTensor of this shape, placed as `fully_shard` would place it on the mesh."""
    placements = (*[Replicate()] * (mesh.ndim - 1), Shard(0))
    meta = TensorMeta(shape, contiguous_strides(shape), rows.dtype)
    return DTensor(rows, DTensorSpec(mesh, placements, tensor_meta=meta), requires_grad=False)


@contextmanager
def without_gathers(models: Iterable[Any], units: Sequence[Unit]) -> Iterator[None]:
    """Turn off the gathers of these units in this context: their modules compute with the parameters they have."""
    for model in models:
        if units and isinstance(model, FSDPModule):
            model._get_fsdp_state()._lazy_init()  # it reads the dtypes of the shards
    for unit in units:
        unit.unshard = lambda *_, **__: None
    try:
        yield
    finally:
        for unit in units:
            del unit.unshard


def name_of_module(module: Any) -> str:
    return type(module).__name__.removeprefix("FSDP")


def block_names(models: Sequence[nn.Module]) -> dict[nn.Module, str]:
    """Return a unique name for each module of these models, such as `Llama.layers.3`."""
    names = dict[nn.Module, str]()
    for number, model in enumerate(models, 1):
        for path, module in model.named_modules(prefix=name_of_module(model)):
            names.setdefault(module, path if number == 1 else f"{path} of model {number}")
    return names


def others_of(known: Sequence[tuple[Any, Unit]]) -> tuple[str, list[DeviceMesh]]:
    """Search the heap, and return the name of a sharded module that is not `known`, if any, and all device meshes."""
    known_ids = {id(unit) for _, unit in known}
    kinds = FSDPParamGroup, _AlwaysReduces, _Accumulates
    every = live_instances(DeviceMesh, *kinds)
    units = (thing for thing in every if type(thing) in kinds and id(thing) not in known_ids)
    name = next((name_of_module(thing.modules[0]) for thing in units), "")
    return name, [thing for thing in every if type(thing) is DeviceMesh and id(thing) not in _ended_meshes]


def _check(module: FSDPModule, unit: Unit) -> None:
    """Raise NotElastic if a unit uses a feature of `fully_shard` that is not supported."""
    partners = dist.get_world_size() // unit.mesh_info.mesh.size()
    spanned = dist.get_world_size() if unit.mesh_info.is_spmd_mesh else partners  # by a gathered parameter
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
    elif any(part.fsdp_placement.dim for part in unit.fsdp_params):
        reason = "is cut along another dimension than the first"
        remedy = "leave out shard_placement_fn"
    elif any(hasattr(part._sharded_local_tensor, "fsdp_pre_all_gather") for part in unit.fsdp_params):
        reason = "has parameters of a special type, as for float8, which is not supported yet"
        remedy = "use plain ones"
    elif any(part.sharded_param.grad_dtype != part.sharded_param.dtype for part in unit.fsdp_params):
        # from 2.15 on, such parameters change their places in the buffer of gradients
        reason = "has parameters with a grad_dtype of their own"
        remedy = "leave that out, as gradients are summed exactly"
    elif any(part.is_dtensor and part._unsharded_dtensor_spec.mesh.size() != spanned for part in unit.fsdp_params):
        reason = "has another mesh than its layers"
        remedy = "give fully_shard all workers but the tensor-parallel partners"
    else:
        for part in unit.fsdp_params:
            if part.is_dtensor:
                _check_even(module, part, partners)
        return
    raise NotElastic("fully_shard", name_of_module(module), reason, remedy)


def _check_even(module: Any, part: Any, partners: int) -> None:
    """Raise NotElastic if the tensor-parallel partners can't have equal parts of one of torch's `FSDPParam`s."""
    spec = part._unsharded_dtensor_spec
    sizes = [spec.shape[placement.dim] for placement in spec.placements if isinstance(placement, Shard)]
    if not sizes or sizes[0] % partners == 0:
        return
    name = next((name for name, parameter in module.named_parameters() if parameter is part.sharded_param), "a weight")
    reason = f"has {name} of shape {tuple(spec.shape)}, which {partners} tensor-parallel partners can't divide evenly"
    remedy = f"pad {sizes[0]} to {-(-sizes[0] // partners) * partners}, or leave this layer out of parallelize_module"
    raise NotElastic("fully_shard", name_of_module(module), reason, remedy)


class _AlwaysReduces(FSDPParamGroup):
    """An FSDP2 unit that reduces its gradients after every backward pass, whatever the script sets."""

    reduce_grads = cast(Any, property(lambda _: True, lambda _, wanted: None))


def reduce_each_batch(unit: Unit) -> None:
    """Ignore `set_requires_gradient_sync`: each batch goes into the sums by itself, with its own weight."""
    unit.__class__ = _AlwaysReduces


class _SkipsGathers(_AlwaysReduces):
    is_worthless: Callable[[], bool]

    def unshard(self, *arguments: Any, **options: Any) -> None:
        """Gather the weights; in a worthless batch, write this worker's rows straight into every shard's place."""
        if not self.is_worthless() or self.is_unsharded or self._all_gather_result is not None:
            return super().unshard(*arguments, **options)
        for part in self.fsdp_params:
            part.alloc_all_gather_outputs()
            (whole,) = part.all_gather_outputs
            rows = part._sharded_param_data.detach()
            whole.data.view(-1, len(rows)).copy_(rows)  # by `data`, as autograd has saved the version for backward
        return self._to_unsharded()


def skip_gathers(unit: Unit, is_worthless: Callable[[], bool]) -> None:
    """Let a unit do without FSDP2's buffer and its copies in batches whose gathers no other worker answers.

    On a CPU these can take longer than the computation.
    """
    shards = [part._sharded_param_data for part in unit.fsdp_params]
    if all(type(rows) is torch.Tensor and len(rows) for rows in shards):
        unit.__class__ = _SkipsGathers
        unit.is_worthless = is_worthless


def _accumulates_apart(part: Any) -> bool:
    """Return whether an `FSDPParam` accumulates gradients in a field of its own, `unsharded_accumulated_grad`.

    In torch 2.16, autograd accumulates in `.grad`, and this field is only a read-only name of that.
    """
    return "unsharded_accumulated_grad" in vars(part)


class _Accumulates(FSDPParamGroup):
    def post_backward(self, *unused: Any) -> None:
        """Give zeros to the parameters that have no accumulated gradient, and then run FSDP2's `post_backward`.

        Accumulated gradients are widened, so these zeros must be as wide.
        """
        parts = [*filter(_accumulates_apart, trained_parts(self))]
        dtypes = {sums.dtype for part in parts if (sums := part.unsharded_accumulated_grad) is not None}
        for part in parts if self.reduce_grads and dtypes else ():
            if part.unsharded_accumulated_grad is None:
                part.unsharded_accumulated_grad = torch.zeros_like(part.unsharded_param, dtype=next(iter(dtypes)))
        super().post_backward(*unused)


def accumulate_within_batch(unit: Unit) -> None:
    """Follow `set_requires_gradient_sync`, as for a loss that is computed in chunks."""
    unit.__class__ = _Accumulates


def pack_gradients_unwidened(unit: Unit) -> None:
    """Reduce narrower gradients than float32 as they are: widening them changes no value.

    From torch 2.15 on, float32 is the default, and each parameter has a policy of its own. Some gradients are widened
    before they are summed over tensor-parallel partners, which does change values.
    """
    parts = unit.fsdp_params
    policy = parts[0].mp_policy
    if policy.reduce_dtype not in (None, torch.float32) or policy.param_dtype not in (torch.bfloat16, torch.float16):
        return
    if any(part.mp_policy != policy or getattr(part, "may_reduce_grad_outside_dp", False) for part in parts):
        return
    for holder in (unit, *parts):
        holder.mp_policy = replace(policy, reduce_dtype=policy.param_dtype)
    unit._init_mp_dtypes()


def trained_parts(unit: Unit) -> list[Any]:
    """Return the `FSDPParam`s of a unit whose gradients are reduced."""
    return [part for part in unit.fsdp_params if part.sharded_param.requires_grad]


def dtype_if_reduced(unit: Unit, num_elements: int | torch.SymInt) -> torch.dtype | None:
    """Return the dtype of `.grad` if a buffer of this size is the output of a reduction among workers, else None."""
    trained = trained_parts(unit)
    own_elements = sum(part.padded_sharded_param_size.numel() for part in trained)
    is_output = trained and unit.mesh_info.shard_mesh_size > 1 and num_elements == own_elements
    return trained[0].orig_dtype if is_output else None  # FSDP2 allows only one among those that are trained


def take_collectives(
    unit: Unit, gather: AllGather, reduce: ReduceScatter, after_reduction: Callable[..., None]
) -> None:
    """Replace a unit's all-gather, its reduce-scatter, and its hook after the reduction.

    The fields are set directly, as torch's setters refuse a module that has a second unit for its experts.
    """
    unit._all_gather_comm = gather
    unit._reduce_scatter_comm = reduce
    unit._all_reduce_hook = after_reduction


def grid_of(units: Sequence[tuple[Any, Unit]], context: int = 1) -> Grid:
    """Return the grid into which the script has divided its workers.

    Raises NotElastic unless all units agree, except for those of experts.
    """
    workers = dist.get_world_size()
    replicas = set[int]()
    tensor = set[int]()
    experts = set[int]()
    for _, unit in units:
        info = unit.mesh_info
        replicas.add(1 if info.replicate_mesh_dim is None else info.mesh.size(info.replicate_mesh_dim))
        for part in unit.fsdp_params:
            degrees = experts if _is_of_experts(part.sharded_param.device_mesh.mesh_dim_names) else tensor
            degrees.add(workers // info.mesh.size())
    if max(len(replicas), len(tensor), len(experts)) > 1:
        raise NotElastic("fully_shard", "the models", "have different meshes", "use one for all, and one for experts")
    group = Grid.of_one_group(max(tensor, default=1), context, max(experts, default=1))
    return replace(group, replicas=max(replicas), shards=workers // (max(replicas) * group.partners))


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
    if grid.num_parts % (context * grid.tensor):
        reason = "must shard over the context-parallel workers, too"
        raise NotElastic("fully_shard", f"cp={context}", reason, "give it a mesh that has them among its shards")
    return context


def _dimensions_of(mesh: DeviceMesh) -> Iterator[tuple[str | None, int, int]]:
    """Yield the name and the size of each dimension of a mesh, and the distance between its ranks."""
    for name, dimension in zip(mesh.mesh_dim_names or [None] * mesh.ndim, mesh._layout, strict=True):
        yield name, dimension.numel(), dimension.stride[0] if dimension.stride else 0


class Meshes:
    """The device meshes of a script, which remain the same objects when the members change.

    Attributes:
        first_name: the number from which torch names the present members' process groups; lower ones stay the names of
            the script's own groups.
    """

    def __init__(self) -> None:
        self._known: list[tuple[DeviceMesh, list[str]]] = []
        self._groups = dict[dist.ProcessGroup, str]()  # as the script has made them, with their axes; layers keep them
        self._names = dict[str, dist.ProcessGroup]()  # that these had; model-parallel layers may keep only them
        self.first_name = 0

    def learn(self, meshes: Sequence[DeviceMesh], units: Sequence[tuple[Any, Unit]], grid: Grid) -> None:
        """Record which axes of the `Grid` the dimensions of new meshes stand for, so that `renew` can rebuild them.

        `grid`: that of the present members.
        """
        names: dict[str | None, str] = {None: "shards"}
        for _, unit in units:
            info = unit.mesh_info
            of_rows = grid.rows_axes(info.shard_mesh_size)
            for axis, number in (("replicas", info.replicate_mesh_dim), (of_rows, info.shard_mesh_dim)):
                if number is not None:
                    names[(info.mesh.mesh_dim_names or [None] * info.mesh.ndim)[number]] = axis
        if grid.partners > 1 and not self._known:
            self.first_name = distributed_c10d._world.group_count
        known = {id(mesh) for mesh, _ in self._known}
        for mesh in meshes:
            if id(mesh) not in known:
                axes = [_axes_of(grid, names, *dimension) for dimension in _dimensions_of(mesh)]
                self._known.append((mesh, axes))
                self._learn_groups(mesh, axes, grid)

    def _learn_groups(self, mesh: DeviceMesh, axes: Sequence[str], grid: Grid) -> None:
        """Record the process group of each dimension of a mesh, with its axes.

        Dimensions that span all workers share the default group; in a batch it stands for the inner dimension.
        """
        for name, dimension in zip(getattr(mesh, "_dim_group_names", ()), axes, strict=False):
            group = mesh._get_root_mesh()._pg_registry.get(name)
            is_ours = dimension and group is not None and dist.get_backend(group) == BACKEND
            if is_ours and self._groups.get(group) not in grid.inner_axes:
                self._groups[group] = dimension
                self._names[name] = group

    def renew(self, grid: Grid, rank: int) -> None:
        """Rebuild all meshes and their process groups in place, for the present members."""
        groups = {
            axes: cast(dist.ProcessGroup, dist.new_group([*grid.ranks_along(axes, rank)]))
            for axes in ("", *grid.all_axes)
        }
        for group, axes in self._groups.items():
            _stand_for(group, groups[axes])
        for name in self._names.keys() - distributed_c10d._world.pg_names.values() if self.first_name else ():
            distributed_c10d._register_process_group(cast(Any, name), groups[self._groups[self._names[name]]])
        ranks = torch.arange(grid.size, dtype=torch.int)
        for mesh, axes in self._known:
            flat = mesh._flatten_mapping
            root = mesh._root_mesh
            names = mesh._mesh_dim_names
            layout = _MeshLayout([_FlatLayout(*grid.stride(dimension)) for dimension in axes])
            inner = {"_layout": layout, "_rank_map": ranks, "_root_mesh": root, "_init_backend": False}
            DeviceMesh.__init__(mesh, mesh.device_type, mesh_dim_names=names, **inner)
            mesh._flatten_mapping = flat
            mesh._dim_group_names = [groups[dimension].group_name for dimension in axes]
            mesh._pg_registry = {group.group_name: group for group in groups.values()}


def _axes_of(grid: Grid, of_units: Mapping[str | None, str], name: str | None, size: int, distance: int) -> str:
    """Return the axes that a mesh's dimension stands for; raise NotElastic if there are none.

    `of_units`: by name, the axes of the dimensions that `fully_shard` was given.
    """
    if size == 1 or (name in of_units and grid.stride(of_units[name]) == (size, distance)):
        return of_units.get(name, "")
    if axes := grid.axes_of(size, distance, name):
        return axes
    reason = (
        "is none of replicas, shards, `cp` and tensor parallelism, in this order; nor `ep`, as the last of its mesh"
    )
    remedy = "name and order the dimensions in that way, see docs/sharded.md"
    raise NotElastic("init_device_mesh", f"dimension {name or f'of size {size}'}", reason, remedy)


def _stand_for(old: dist.ProcessGroup, new: dist.ProcessGroup) -> None:
    """Let a group of earlier members be another name for one of the present members."""
    vars(old).update(vars(new))
    world = distributed_c10d._world
    for table in cast(Any, (world.pg_map, world.pg_names, world.pg_group_ranks, world.pg_backend_config)):
        table[old] = table[new]


def end_passes(units: Sequence[tuple[Any, Unit]]) -> None:
    """Forget a forward or backward pass that the script may have left unfinished."""
    of_fsdp = [(module, unit) for module, unit in units if isinstance(unit, FSDPParamGroup)]
    contexts = dict.fromkeys(module._get_fsdp_state()._state_ctx for module, _ in of_fsdp)
    for state in (state for context in contexts for state in context.all_states):
        if state._is_root:  # it has no unit if its blocks have all parameters
            state._reset_iter_state()
    for _, unit in of_fsdp:
        unit._to_sharded()
        for part in unit.fsdp_params:  # what an error in backward has left would become part of the next gradients
            if hasattr(part, "_unsharded_param"):
                part._unsharded_param.grad = None
            if _accumulates_apart(part):
                part.unsharded_accumulated_grad = None


def recut(units: Sequence[tuple[Any, Unit]]) -> None:
    """Reshard units in place for the present members. Their local shards are zero until a state is loaded.

    Modules, parameters, and so what optimizers refer to, remain the same objects.
    """
    infos = dict[int, FSDPMeshInfo]()
    end_passes(units)
    for _, unit in units:
        info = unit.mesh_info
        if id(info.mesh) not in infos:  # without replicas, whose gradients are summed together with the others
            named = {"dp_mesh_dims": info.dp_mesh_dims, "spmd_mesh": info.spmd_mesh}
            infos[id(info.mesh)] = FSDPMeshInfo(info.mesh, shard_mesh_dim=info.shard_mesh_dim, **named)
        unit.mesh_info = infos[id(info.mesh)]
        if unit.post_forward_mesh_info is not None:
            unit.post_forward_mesh_info = unit.mesh_info
        for part in unit.fsdp_params:
            if isinstance(unit, FSDPParamGroup):
                _recut(part, unit.mesh_info)
            else:
                part.recut(unit.mesh_info)


def _recut(part: Any, info: FSDPMeshInfo) -> None:
    """Reshard one of torch's `FSDPParam`s in place for the mesh in `info`; its new local shard is zero."""
    length, *rest = part._orig_size
    parts = info.shard_mesh_size
    index = info.shard_mesh_rank
    part.mesh_info = info
    part._sharding_spec = _again(part._sharding_spec)
    getattr(part, "_sharding_spec_by_dtype", {}).clear()  # from torch 2.15 on
    if part.is_dtensor:
        part._unsharded_dtensor_spec = _again(part._unsharded_dtensor_spec)
        if hasattr(part, "_unsharded_param"):
            part._unsharded_param._spec = _again(part._unsharded_param._spec)
    part.sharded_size = torch.Size([len(rows_of(length, parts, index)), *rest])
    part.padded_sharded_param_size = torch.Size([len(rows_of(length, parts, 0)), *rest])
    padded = part._sharded_param_data.new_zeros(part.padded_sharded_param_size)
    if part.pin_memory:
        padded = padded.pin_memory()
    part._sharded_param_data = padded.view(-1)
    part.sharded_param._local_tensor = padded.narrow(0, 0, part.sharded_size[0])
    part.sharded_param._spec = part._sharding_spec
    part.sharded_param.grad = None
    for number, whole in enumerate(part.all_gather_outputs):  # the same memory, so that views of it remain valid
        again = whole.new_empty(0).set_(whole.untyped_storage(), 0, (padded.numel() * parts,), (1,))
        again.untyped_storage().resize_(0)
        part.all_gather_outputs[number] = again


def gradient_of(part: Any, rows: torch.Tensor) -> DTensor:
    """Wrap a local shard, of any dtype and on any device, as the gradient of one of torch's `FSDPParam`s."""
    parameter = part.sharded_param
    is_alike = (rows.dtype, rows.device) == (parameter.dtype, parameter.device)
    return with_rows(rows if is_alike else rows.to(parameter.device, parameter.dtype), parameter)


def _again(spec: DTensorSpec) -> DTensorSpec:
    """Return a copy of a spec without what it has cached for earlier members of its mesh."""
    return DTensorSpec(spec.mesh, spec.placements, tensor_meta=spec.tensor_meta)


Kinds = dict[Hashable, DTensorSpec]


def kinds_of(units: Sequence[tuple[Any, Unit]]) -> Kinds:
    """Return a DTensor spec for each way in which the units' parameters lie on their meshes, for `cut_as`.

    Those of experts are keyed by `_kind_of_experts`, the others by `divided_dim`.
    """
    kinds = Kinds()
    for parameter in (part.sharded_param for _, unit in units for part in unit.fsdp_params):
        mesh = parameter.device_mesh
        if _is_of_experts(mesh.mesh_dim_names):
            kinds[_kind_of_experts(leaf_of(parameter, Degrees(experts=mesh.size(-1))))] = parameter._spec
        else:
            kinds[leaf_of(parameter, Degrees()).divided_dim] = parameter._spec
    return kinds


def _kind_of_experts(leaf: ShardedLeaf) -> Hashable:
    return leaf.shape, leaf.partners, leaf.divided_dim if leaf.partners > 1 else None


@lru_cache(maxsize=1 << 10)
def contiguous_strides(size: torch.Size) -> tuple[int, ...]:
    return torch.empty(size, device="meta").stride()


def cut_as(rows: torch.Tensor, leaf: ShardedLeaf, kinds: Kinds) -> DTensor:
    """Wrap a local shard as the DTensor that `leaf` describes, on the mesh of the parameters of its kind."""
    size = torch.Size(leaf.shape)
    meta = TensorMeta(size, contiguous_strides(size), rows.dtype)
    like = kinds.get(_kind_of_experts(leaf)) or kinds[leaf.divided_dim]
    return DTensor(rows, DTensorSpec(like.mesh, like.placements, tensor_meta=meta), requires_grad=False)


def with_rows(rows: torch.Tensor, like: Any) -> DTensor:
    """Wrap a local shard as a DTensor that is sharded like `like`."""
    # `__init__` only tells the compiler to stay out, and takes ten times as long.
    return DTensor.__new__(DTensor, rows, like._spec, requires_grad=False)


def plain_parameters(sharded: Sequence[Any]) -> list[nn.Parameter]:
    """Return plain parameters in the memory of the local shards, with the local shards of the gradients."""
    are_trained = map(attrgetter("requires_grad"), sharded)
    plain: list[Any] = [*map(torch.Tensor._make_subclass, repeat(nn.Parameter), map(local_of, sharded), are_trained)]
    for parameter, gradient in zip(plain, map(attrgetter("grad"), sharded), strict=True):
        if gradient is not None:
            parameter.grad = gradient._local_tensor
    return plain


def plain_states(states: Sequence[dict[str, Any] | None]) -> list[dict[str, Any]]:
    """Return copies of an optimizer's per-parameter states, with local shards in place of sharded tensors."""
    plain = [{**(state or {})} for state in states]
    for state in plain:
        for name in state:
            if type(state[name]) in _SHARDED_TYPES:
                state[name] = state[name]._local_tensor
    return plain


def sharded_state(plain: dict[str, Any] | None, before: dict[str, Any] | None, parameter: Any) -> dict[str, Any]:
    """Turn a parameter's state from `plain_states` back into a sharded one, after a step.

    Tensors that the optimizer has changed in place are the same objects as in `before`.
    """
    state = {**(plain or {})}
    for name in state:
        rows = state[name]
        old: Any = before[name] if before and name in before else None
        is_in_place = type(old) in _SHARDED_TYPES and old._local_tensor is rows
        if is_in_place and old._spec is parameter._spec and old.dtype is rows.dtype:
            state[name] = old
        elif isinstance(rows, torch.Tensor) and rows.shape == parameter._local_tensor.shape:
            state[name] = with_rows(rows, parameter)
    return state


# -- tensors that a script holds -----------------------------------------------------------------------------------

_ROWS = vars(DTensor)["_local_tensor"]  # the slot itself, which `_Watched` hides


class _Watched(DTensor):
    """A sharded tensor that calls `on_use` when it is used: whatever computes with one reads its local shard."""

    __slots__ = ()

    @property
    def _local_tensor(self) -> torch.Tensor:  # pyrefly: ignore [bad-override]
        vars(self)["on_use"]()
        unwatch(self)
        return _ROWS.__get__(self)


_Watched.__name__ = DTensor.__name__  # `is_sharded` asks for that
_SHARDED_TYPES = DTensor, _Watched


def watch(tensor: Any, on_use: Callable[[], None]) -> None:
    """Call a function before a sharded tensor is next used; and before each further use, as long as it raises."""
    tensor.__class__ = _Watched
    vars(tensor)["on_use"] = on_use


def is_watched(tensor: torch.Tensor) -> bool:
    return type(tensor) is _Watched


def unwatch(tensor: Any) -> None:
    tensor.__class__ = DTensor
    vars(tensor).pop("on_use", None)


def all_tensors() -> list[torch.Tensor]:
    """Return all DTensors of this process, except parameters."""
    every = live_instances(*_SHARDED_TYPES)
    return [thing for thing in every if type(thing) in _SHARDED_TYPES and not isinstance(thing, nn.Parameter)]


def place_in_memory(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the storage and offset at which a plain tensor begins; unlike an address, they tell empty ones apart."""
    return tensor.untyped_storage()._cdata, int(tensor.storage_offset())


def memory_of(tensor: torch.Tensor) -> tuple[int, int, torch.Size]:
    """Return a key that is the same for all aliases of a sharded tensor, even if its local shard is empty."""
    return *place_in_memory(_ROWS.__get__(tensor)), tensor.shape


def free_rows(tensor: Any) -> None:
    """Free the local shard of a sharded tensor whose values nobody reads any more."""
    rows = _ROWS.__get__(tensor)
    _ROWS.__set__(tensor, rows.new_empty(()).expand_as(rows))


_parked = WeakKeyDictionary[Any, DTensor]()


def free_parameter(part: Any, device: torch.device) -> None:
    """Free the local shard and gradient of one of torch's `FSDPParam`s, until `recut` gives it a shard on `device`."""
    parameter = part.sharded_param
    parameter.grad = None
    free_rows(parameter)
    if parameter.device != device:  # a tensor's device is fixed; the original comes back, as it has the hooks
        if (other := _parked.pop(part, None)) is None:
            other = _parked[part] = with_rows(own_rows(parameter).new_empty((), device=device), parameter)
        torch._C._swap_tensor_impl(parameter, other.requires_grad_(parameter.requires_grad))
    if isinstance(part, FSDPParam):
        part._sharded_param_data = part._sharded_param_data.new_empty(0, device=device)
    else:
        part.device = device


def point_to(tensor: Any, other: Any) -> None:
    """Make a sharded tensor an alias of another one, with the same local shard and spec."""
    unwatch(tensor)
    tensor._local_tensor = _ROWS.__get__(other).detach()
    tensor._spec = other._spec
