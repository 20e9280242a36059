"""Copies nested states, and replaces their tensors many at a time."""

import copy
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, compress, repeat
from operator import not_
from typing import Any

import torch

from elaswave.state.states import IMMUTABLE_TYPES

ReplaceAll = Callable[[list[Any]], Iterable[Any]]
"""A function that takes a list of values, and returns one result for each."""


def copy_state(value: Any, copy_of: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Return a copy of a state that later changes of the state don't affect; `copy_of` copies a tensor."""
    return replace_tensors(
        value, lambda tensors: [copy_of(tensor.detach() if tensor.requires_grad else tensor) for tensor in tensors]
    )


def replace_tensors(state: Any, replace: ReplaceAll) -> Any:
    """Return a deep copy of a state with the results of `replace` in place of its tensors.

    `replace` gets them in order, many at a time.

    This runs in every step of a sharded job while its device waits, so it avoids a Python call for each tensor.
    """
    if isinstance(state, torch.Tensor):
        (replaced,) = replace([state])
        return replaced
    if type(state) in (list, tuple):
        return type(state)(_replace_in_all([*state], replace))
    if type(state) is frozendict:
        return frozendict(replace_tensors(dict(state), replace))
    if not isinstance(state, dict):
        return copy.deepcopy(state)
    copied = copy.copy(state)
    for key, item in zip(state, _replace_in_all([*state.values()], replace), strict=True):
        copied[key] = item
    return copied


def _replace_in_all(values: list[Any], replace: ReplaceAll) -> list[Any]:
    """Apply `replace_tensors` to each value, with one call of `replace` for many tensors where that is possible."""
    mutable_types = {*map(type, values)} - IMMUTABLE_TYPES
    if not mutable_types:
        return values
    if all(issubclass(kind, torch.Tensor) for kind in mutable_types):
        return map_either(map(isinstance, values, repeat(torch.Tensor)), values, replace, list)
    if {*map(type, values)} == {dict}:  # as an optimizer has one for each parameter
        items = iter(_replace_in_all([*chain.from_iterable(map(dict.values, values))], replace))
        return [dict(zip(keys, items, strict=False)) for keys in values]
    return [replace_tensors(value, replace) if type(value) in mutable_types else value for value in values]


def map_either(conditions: Iterable[bool], values: list[Any], if_true: ReplaceAll, if_false: ReplaceAll) -> list[Any]:
    """Map each value by `if_true` or `if_false`, as its condition says, and return the results in order.

    Each function is called at most once, with a list of all its values.
    """
    choices = [*conditions]
    partitions = [*compress(values, map(not_, choices))], [*compress(values, choices)]
    results = [
        iter(function(partition) if partition else ())
        for function, partition in zip((if_false, if_true), partitions, strict=True)
    ]
    return [*map(next, map(results.__getitem__, choices))]  # False picks the first iterator, True the second


def clones_of(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return clones of the tensors; all scalar ones, such as an optimizer's step counts, share one kernel launch."""
    are_scalars = [
        kind is torch.Tensor and not tensor.ndim for kind, tensor in zip(map(type, tensors), tensors, strict=True)
    ]
    with torch.no_grad():
        return map_either(are_scalars, tensors, torch._foreach_clone, partial(map, torch.Tensor.clone))


def on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor in host memory: itself, or a copy if it is on a device."""
    return tensor.cpu()
