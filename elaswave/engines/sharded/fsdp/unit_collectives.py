"""Changes when and how an FSDP2 unit gathers its weights and reduces its gradients."""

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, cast

import torch
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_api import AllGather, ReduceScatter
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup

from elaswave.engines.sharded.fsdp.units import Unit, trained_params

__all__ = ["AllGather", "ReduceScatter"]


def replace_collectives(
    unit: Unit, gather: AllGather, reduce: ReduceScatter, after_reduction: Callable[..., None]
) -> None:
    """Replace a unit's all-gather, its reduce-scatter, and its hook after the reduction.

    The fields are set directly, as torch's setters refuse a module that has a second unit for its experts.
    """
    unit._all_gather_comm = gather
    unit._reduce_scatter_comm = reduce
    unit._all_reduce_hook = after_reduction


@contextmanager
def without_gathers(models: Iterable[Any], units: Sequence[Unit]) -> Generator[None]:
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


class AlwaysReduces(FSDPParamGroup):
    """An FSDP2 unit that reduces its gradients after every backward pass, whatever the script sets."""

    reduce_grads = cast(Any, property(lambda _: True, lambda _, wanted: None))


def reduce_each_batch(unit: Unit) -> None:
    """Ignore `set_requires_gradient_sync`: each batch goes into the sums by itself, with its own weight."""
    unit.__class__ = AlwaysReduces


class _SkipsGathers(AlwaysReduces):
    is_batch_discarded: Callable[[], bool]

    def unshard(self, *arguments: Any, **options: Any) -> None:
        """Gather the weights; if the batch's results will be discarded, fill them with copies of the local shard."""
        if not self.is_batch_discarded() or self.is_unsharded or self._all_gather_result is not None:
            return super().unshard(*arguments, **options)
        for fsdp_param in self.fsdp_params:
            fsdp_param.alloc_all_gather_outputs()
            (output,) = fsdp_param.all_gather_outputs
            shard = fsdp_param._sharded_param_data.detach()
            output.data.view(-1, len(shard)).copy_(shard)  # by `data`, as autograd has saved the version for backward
        return self._to_unsharded()


def skip_gathers(unit: Unit, is_batch_discarded: Callable[[], bool]) -> None:
    """Let a unit do without FSDP2's buffer and its copies in batches whose gathers no other worker answers.

    On a CPU these can take longer than the computation.
    """
    shards = [fsdp_param._sharded_param_data for fsdp_param in unit.fsdp_params]
    if all(type(shard) is torch.Tensor and len(shard) for shard in shards):
        unit.__class__ = _SkipsGathers
        unit.is_batch_discarded = is_batch_discarded


def pack_gradients_unwidened(unit: Unit) -> None:
    """Reduce narrower gradients than float32 as they are: widening them changes no value.

    FSDP2 reduces in float32 by default, and each parameter has a policy of its own. Some gradients are widened before
    they are summed over tensor-parallel ranks, which does change values.
    """
    fsdp_params = unit.fsdp_params
    policy = fsdp_params[0].mp_policy
    if policy.reduce_dtype not in (None, torch.float32) or policy.param_dtype not in (torch.bfloat16, torch.float16):
        return
    if any(fsdp_param.mp_policy != policy or fsdp_param.may_reduce_grad_outside_dp for fsdp_param in fsdp_params):
        return
    for holder in (unit, *fsdp_params):
        holder.mp_policy = replace(policy, reduce_dtype=policy.param_dtype)
    unit._init_mp_dtypes()


def dtype_if_reduced(unit: Unit, num_elements: int | torch.SymInt) -> torch.dtype | None:
    """Return the dtype of `.grad` if a buffer of this size is the output of a reduction among workers, else None."""
    trained = trained_params(unit)
    own_elements = sum(fsdp_param.padded_sharded_param_size.numel() for fsdp_param in trained)
    is_output = trained and unit.mesh_info.shard_mesh_size > 1 and num_elements == own_elements
    return trained[0].orig_dtype if is_output else None  # FSDP2 allows only one among those that are trained
