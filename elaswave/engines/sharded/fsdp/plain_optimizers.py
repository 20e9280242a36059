"""Shows an optimizer plain tensors in place of sharded parameters and states, and orders its step hooks."""

from collections.abc import Sequence
from itertools import repeat
from operator import attrgetter
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_of
from elaswave.engines.sharded.fsdp.held_tensors import SHARDED_TYPES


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
            if type(state[name]) in SHARDED_TYPES:
                state[name] = state[name]._local_tensor
    return plain


def sharded_state(plain: dict[str, Any] | None, before: dict[str, Any] | None, parameter: Any) -> dict[str, Any]:
    """Turn a parameter's state from `plain_states` back into a sharded one, after a step.

    Tensors that the optimizer has changed in place are the same objects as in `before`.
    """
    state = {**(plain or {})}
    for name in state:
        shard = state[name]
        old: Any = before[name] if before and name in before else None
        is_in_place = type(old) in SHARDED_TYPES and old._local_tensor is shard
        if is_in_place and old._spec is parameter._spec and old.dtype is shard.dtype:
            state[name] = old
        elif isinstance(shard, torch.Tensor) and shard.shape == parameter._local_tensor.shape:
            state[name] = dtensor_like(shard, parameter)
    return state


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    return bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def make_innermost(optimizer: Any, before: RemovableHandle, after: RemovableHandle) -> None:
    """Let two hooks of an optimizer run right before and after its step, within all others."""
    optimizer._optimizer_step_pre_hooks.move_to_end(before.id)
    optimizer._optimizer_step_post_hooks.move_to_end(after.id, last=False)
