"""The operations by which a collective reduces the tensors of the ranks."""

from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any

import torch
from torch.distributed import ReduceOp

from elaswave.errors import NotElastic

SLICE_ELEMENTS = 1 << 18  # a larger tensor is reduced in slices of this size


def _average(stacked: torch.Tensor) -> torch.Tensor:
    """Average as `ReduceOp.AVG` does: integers are divided exactly, and float16 doesn't overflow in the sum."""
    if stacked.is_floating_point() or stacked.is_complex():
        return stacked.sum(0, dtype=torch.float32 if stacked.dtype is torch.float16 else None) / len(stacked)
    return stacked.sum(0).div(len(stacked), rounding_mode="trunc")


REDUCTIONS: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "sum": lambda stacked: stacked.sum(0, dtype=stacked.dtype),
    "mean": lambda stacked: stacked.sum(0) / len(stacked),
    "avg": _average,
    "max": lambda stacked: stacked.amax(0),
    "min": lambda stacked: stacked.amin(0),
    "product": lambda stacked: stacked.prod(0, dtype=stacked.dtype),
    "band": partial(reduce, torch.bitwise_and),
    "bor": partial(reduce, torch.bitwise_or),
    "bxor": partial(reduce, torch.bitwise_xor),
}


def reduced(name: str, parts: Sequence[torch.Tensor], reduction: str) -> torch.Tensor:
    """Reduce the tensors of the ranks in their order, for the collective `name`; see `reduction_of`."""
    if reduction not in REDUCTIONS:
        remedy = f"use one of {', '.join(REDUCTIONS)}"
        raise NotElastic("a collective", f"{name} by {reduction}", "is not elastic", remedy)
    return REDUCTIONS[reduction](torch.stack([*parts]))


def in_slices(tensor: torch.Tensor, combine: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
    """Return what `combine` makes of each slice of a tensor, so that only a slice of every rank is held at a time."""
    result = tensor.detach().clone(memory_format=torch.contiguous_format)
    for tensor_slice in result.view(-1).split(SLICE_ELEMENTS):
        tensor_slice.copy_(combine(tensor_slice))
    return result


def reduction_of(operation: Any) -> str:
    """Return the key in `REDUCTIONS` for a `ReduceOp`, a function such as `torch.sum`, or a name such as "avg"."""
    if isinstance(operation, ReduceOp | ReduceOp.RedOpType):
        return next(name.lower() for name, kind in ReduceOp.RedOpType.__members__.items() if operation == kind)
    name = str(getattr(operation, "__name__", operation or "sum")).lower()
    return "mean" if name == "avg" else name
