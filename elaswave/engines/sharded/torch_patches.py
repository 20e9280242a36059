"""Replaces the functions of torch that depend on the number of workers, or that wait for all workers.

Scripts import public functions before they join a job, so the private ones that these call are replaced.
"""

import math
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from types import CellType
from typing import TYPE_CHECKING, Any, cast

import torch
from torch.distributed.checkpoint import state_dict, state_dict_loader, state_dict_saver
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.staging import DefaultStager
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, placement_types
from torch.nn.utils import clip_grad

from elaswave.base.device_copies import copy_to_device
from elaswave.base.patches import Patch
from elaswave.communicator.process_group import ElasticProcessGroup
from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_shard_of, local_slice_of

if TYPE_CHECKING:
    from elaswave.engines.sharded.unsharded_tensors import UnshardedTensors

SHARDED_OPERATIONS = Patch(
    name="sharded-operations",
    replaces=(
        "torch.distributed.tensor:DTensor.full_tensor",
        "torch.distributed.tensor:DTensor.to_local",
        "torch.distributed.tensor:DTensor._op_dispatcher._custom_op_handlers",
        "torch.distributed.tensor.placement_types:mesh_scatter",
        "torch.distributed.tensor.placement_types:mesh_broadcast",
        "torch.nn.init:_no_grad_trunc_normal_",
        "torch.nn.utils.clip_grad:_get_total_norm",
        "torch.distributed.checkpoint.state_dict:_maybe_full_or_cpu_state_dict",
        "torch.distributed.checkpoint.state_dict_saver:_save_state_dict",
        "torch.distributed.checkpoint.state_dict_saver:async_save",
        "torch.distributed.checkpoint.state_dict_loader:_load_state_dict",
    ),
    reason=(
        "Norms, sums and random numbers of sharded tensors would depend on the number of workers, and gathers and "
        "saves would wait for a failed one. `async_save` blocks. Copies of a parameter's shard are looked for."
    ),
    tested="torch",
    switch="Only in a job that uses `fully_shard` or `job.mesh`; run the script unedited instead.",
)

SHARDED_OPERATIONS.check()

aten = torch.ops.aten


def _wrapped_function_cell(decorated: Any) -> CellType:
    """Return the closure cell in which a decorated function of torch holds the function that it calls.

    A replacement in that cell takes effect under all names of the decorated function.
    """
    return decorated.__closure__[decorated.__code__.co_freevars.index("func")]


# -- operations on sharded tensors ---------------------------------------------------------------------------------


def _handlers() -> dict[Any, Any]:
    """Return DTensor's current table of custom handlers; torch's context parallelism puts another in its place."""
    return DTensor._op_dispatcher._custom_op_handlers


def _register_handler(operation: Any, handler: Callable[..., Any]) -> None:
    """Let `handler` compute an operation on sharded tensors; torch does so where it returns NotImplemented."""

    def dispatch(_: Any, arguments: Sequence[Any], options: dict[str, Any]) -> Any:
        result = handler(*arguments, **options)
        if result is not NotImplemented:
            return result
        del _handlers()[operation]  # so that the call below reaches torch's own implementation
        try:
            return operation(*arguments, **options)
        finally:
            _handlers()[operation] = dispatch

    _handlers()[operation] = dispatch


def patch_random_init() -> None:
    """Let `nn.init` generate the random values of a whole sharded parameter, and keep the local shard's.

    On a CPU, torch would give every worker the same random numbers for its shard.
    """
    for operation in (aten.normal_.default, aten.uniform_.default, aten.bernoulli_.float):
        _register_handler(operation, partial(_random_fill, operation))
    torch.nn.init._no_grad_trunc_normal_ = cast(Any, _trunc_normal)


_torch_trunc_normal = torch.nn.init._no_grad_trunc_normal_


@torch.no_grad()
def _trunc_normal(tensor: Any, *arguments: Any, **options: Any) -> torch.Tensor:
    """Fill a tensor with truncated normal values; for a sharded one, draw the unsharded tensor.

    torch draws again while any element is out of bounds, which a worker can't tell from its local shard.
    """
    if isinstance(tensor.detach(), DTensor):  # a parameter that is gathered for now is unsharded
        return _random_fill(_torch_trunc_normal, tensor, *arguments, **options)
    return _torch_trunc_normal(tensor, *arguments, **options)


def _random_fill(operation: Any, tensor: DTensor, *arguments: Any, **options: Any) -> DTensor:
    """Run a random `operation` on an unsharded tensor, and fill the sharded `tensor` with its local slice."""
    unsharded = operation(torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device), *arguments, **options)
    local_shard_of(tensor).copy_(local_slice_of(unsharded, tensor))
    return tensor


def patch_copy() -> None:
    """Let each worker run `copy_` on its local shard by itself.

    On a new mesh, torch would first work out anew how to do each copy.
    """
    _register_handler(aten.copy_.default, _copy)


def _copy(target: Any, source: Any, non_blocking: bool = False) -> Any:
    """Run `copy_` on the local shard alone, from a plain or equally sharded source; else return NotImplemented."""
    if isinstance(target, DTensor) and type(source) is torch.Tensor and target.ndim and source.shape == target.shape:
        target._local_tensor.copy_(local_slice_of(source, target), non_blocking)
        return target
    if not (isinstance(target, DTensor) and isinstance(source, DTensor)):
        return NotImplemented
    if (target.placements, target.shape) != (source.placements, source.shape):
        return NotImplemented
    target._local_tensor.copy_(source._local_tensor, non_blocking)
    return target


_to_local = DTensor.to_local


def patch_to_local(callback: Callable[[torch.Tensor], None]) -> None:
    """Patch `DTensor.to_local` to call `callback` with each local shard that it returns."""

    def to_local(tensor: DTensor, **options: Any) -> torch.Tensor:
        shard = _to_local(tensor, **options)
        if not torch.compiler.is_compiling() and shard.shape != tensor.shape:
            callback(shard)
        return shard

    cast(Any, DTensor).to_local = to_local


@contextmanager
def detaching_locally() -> Generator[None]:
    """Detach sharded tensors by their local shards in this context, for `state_dict()`.

    On a new mesh, torch would first work out anew how to detach a tensor of each shape.
    """
    _register_handler(aten.detach.default, lambda tensor: dtensor_like(local_shard_of(tensor), tensor))
    try:
        yield
    finally:
        del _handlers()[aten.detach.default]


def patch_distribute_tensor() -> None:
    """Let each worker shard its own copy of a tensor, where torch would send the first worker's; all are equal."""

    def scatter(output: torch.Tensor, scatter_list: Any, mesh: DeviceMesh, mesh_dim: int = 0, **_: Any) -> None:
        output.copy_(scatter_list[mesh.get_local_rank(mesh_dim)])

    placement_types.mesh_scatter = cast(Any, scatter)
    placement_types.mesh_broadcast = lambda *_, **__: None


# -- norms and sums ------------------------------------------------------------------------------------------------


_torch_total_norm = _wrapped_function_cell(clip_grad._get_total_norm).cell_contents


def replace_reductions(reductions: UnshardedTensors) -> None:
    """Let `reductions` compute norms, sums and means of sharded tensors: torch's depend on who has which shard."""
    _wrapped_function_cell(clip_grad._get_total_norm).cell_contents = partial(_total_norm, reductions)
    _register_handler(aten.linalg_vector_norm.default, partial(_norm, reductions))
    _register_handler(aten._foreach_norm.Scalar, partial(_norms, reductions))
    _register_handler(aten.sum.default, partial(_sum, reductions))
    _register_handler(aten.mean.default, partial(_sum, reductions, averages=True))


def _total_norm(
    reductions: UnshardedTensors,
    tensors: Any,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> torch.Tensor:
    """Compute the norm of `clip_grad_norm_`, with the same bits on any number of workers if tensors are sharded."""
    tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
    sharded = next(filter(reductions.is_sharded, tensors), None)
    if sharded is None or float(norm_type) <= 0:
        return _torch_total_norm(tensors, norm_type, error_if_nonfinite, foreach)
    (norm,) = reductions.norms([tensors], float(norm_type))
    if error_if_nonfinite and not math.isfinite(norm):
        raise RuntimeError(f"The total norm of order {norm_type} for gradients is non-finite")
    return _replicated(norm, sharded, torch.float32)


def _norm(
    reductions: UnshardedTensors,
    tensor: DTensor,
    order: float = 2,
    dim: Any = None,
    keepdim: bool = False,
    dtype: Any = None,
) -> Any:
    """Compute `vector_norm` of a whole sharded tensor; return NotImplemented to leave other cases to torch."""
    if keepdim or (dim and len(dim) < tensor.ndim):
        return NotImplemented
    norms = _norms(reductions, [tensor], order, dtype)
    return norms if norms is NotImplemented else norms[0]


def _norms(reductions: UnshardedTensors, tensors: Sequence[DTensor], order: float = 2, dtype: Any = None) -> Any:
    """Compute `_foreach_norm` of sharded tensors; return NotImplemented to leave other cases to torch."""
    if order <= 0 or not all(map(reductions.is_sharded, tensors)):
        return NotImplemented
    norms = reductions.norms([[tensor] for tensor in tensors], order)
    return [_replicated(norm, tensor, dtype) for norm, tensor in zip(norms, tensors, strict=True)]


def _sum(reductions: UnshardedTensors, tensor: DTensor, dtype: Any = None, *, averages: bool = False) -> Any:
    """Compute the sum of a sharded tensor, or its mean if it `averages`; NotImplemented leaves others to torch."""
    if not reductions.is_sharded(tensor):
        return NotImplemented
    return _replicated(reductions.sum(tensor) / (tensor.numel() if averages else 1), tensor, dtype)


def _replicated(value: float, like: Any, dtype: torch.dtype | None) -> DTensor:
    """Return a number as a DTensor that is replicated on the mesh of `like`."""
    local = copy_to_device(torch.tensor(value, dtype=torch.float64).to(dtype or like.dtype), like.device)
    return DTensor.from_local(local, like.device_mesh, [Replicate()] * like.device_mesh.ndim, run_check=False)


# -- unsharded tensors and checkpoints -----------------------------------------------------------------------------


_full_tensor = DTensor.full_tensor
_unsharded_state = state_dict._maybe_full_or_cpu_state_dict
_save = state_dict_saver._save_state_dict
_load = state_dict_loader._load_state_dict
_async_save = _wrapped_function_cell(state_dict_saver.async_save).cell_contents


def replace_gathers(gathers: UnshardedTensors) -> None:
    """Let `gathers` run `full_tensor`, an unsharded `get_state_dict`, and the saving of distributed checkpoints.

    Before there are others, every worker loads a checkpoint by itself.
    """

    def full_tensor(tensor: DTensor, **options: Any) -> torch.Tensor:
        if all(placement.is_replicate() for placement in tensor.placements):
            return _full_tensor(tensor, **options)
        return gathers.gather(partial(_full_tensor, tensor, **options))

    def full_state_dict(state: dict[str, Any], info: Any) -> dict[str, Any]:
        if not info.full_state_dict:
            return _unsharded_state(state, info)
        return gathers.gather(partial(_unsharded_state, state, info), only_first_gets=info.cpu_offload)

    def save(*arguments: Any, **options: Any) -> Any:
        _drop_foreign_group(options)
        # There is no result if nothing was written, as after a failure, but torch's callers expect one.
        return gathers.write_checkpoint(partial(_save, *arguments, **options)) or Metadata({})

    def load(*arguments: Any, **options: Any) -> None:
        options["no_dist"] = options.get("no_dist", False) or not gathers.has_others
        _drop_foreign_group(options)
        _load(*arguments, **options)

    cast(Any, DTensor).full_tensor = full_tensor
    state_dict._maybe_full_or_cpu_state_dict = cast(Any, full_state_dict)
    state_dict_saver._save_state_dict = save
    state_dict_loader._load_state_dict = load
    _wrapped_function_cell(state_dict_saver.async_save).cell_contents = _save_synchronously


def restore_gathers() -> None:
    """Undo `replace_gathers`."""
    cast(Any, DTensor).full_tensor = _full_tensor
    state_dict._maybe_full_or_cpu_state_dict = _unsharded_state
    state_dict_saver._save_state_dict = _save
    state_dict_loader._load_state_dict = _load
    _wrapped_function_cell(state_dict_saver.async_save).cell_contents = _async_save


def _drop_foreign_group(options: dict[str, Any]) -> None:
    """Remove a `process_group` option that is not one of the job's groups, so that the default group is used."""
    if not isinstance(options.get("process_group"), ElasticProcessGroup):
        options.pop("process_group", None)


def _save_synchronously(
    state_dict: Any, *, async_checkpointer_type: Any = None, async_stager: Any = None, **options: Any
) -> Any:
    """Save synchronously in place of `async_save`, whose thread or process could not use the built-in transport."""
    saved = Future[Any]()
    staged = Future[None]()
    saved.set_result(state_dict_saver.save(state_dict, **options))
    staged.set_result(None)
    stages_later = isinstance(async_stager, DefaultStager) and async_stager._config.use_async_staging
    return state_dict_saver.AsyncSaveResponse(staged, saved) if stages_later else saved
