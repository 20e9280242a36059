"""Lets optimizers step this worker's local shards as plain tensors.

torch would dispatch each operation for sharded tensors, which takes longer than computing it, and longer still when the
members have just changed. For optimizers whose results depend on more than a row, see `unsharded_steps`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress, repeat
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_shard_of, part_of
from elaswave.engines.sharded.fsdp.held_tensors import unwatch, watch_use
from elaswave.engines.sharded.fsdp.plain_optimizers import plain_parameters, plain_states, sharded_state
from elaswave.state.sharded_leaves import is_sharded
from elaswave.state.state_copies import copy_state, map_either


def use_shards(optimizer: torch.optim.Optimizer, sharded_of: Mapping[nn.Parameter, nn.Parameter]) -> None:
    """Give an optimizer sharded parameters in place of the unsharded ones that it was made for; its state follows."""
    for group in optimizer.param_groups:
        for whole in group["params"]:
            if whole in sharded_of and (state := optimizer.state.pop(whole, None)):
                optimizer.state[sharded_of[whole]] = {
                    name: _widened(value, whole, sharded_of[whole]) for name, value in state.items()
                }
        group["params"] = [sharded_of.get(whole, whole) for whole in group["params"]]
    shard_state(optimizer)


def _widened(value: Any, whole: nn.Parameter, sharded: nn.Parameter) -> Any:
    """Widen a state tensor that has the parameter's shape to the shard's dtype; return other values as they are.

    With mixed precision a shard is wider than the weight was, and torch would widen the state when it loads it.
    """
    if isinstance(value, torch.Tensor) and value.is_floating_point() and value.shape == whole.shape:
        return value.to(torch.promote_types(value.dtype, sharded.dtype))
    return value


def shard_state(optimizer: torch.optim.Optimizer) -> None:
    """Shard the optimizer's state tensors that have the shape of their sharded parameter, and leave the rest plain.

    It doesn't matter how a constructor has made the state.
    """
    for parameter, state in optimizer.state.items():
        if isinstance(parameter, torch.Tensor) and is_sharded(parameter):
            for name, value in state.items():
                if isinstance(value, torch.Tensor) and value.shape == parameter.shape:
                    state[name] = _sharded_like(parameter, value)
                elif isinstance(value, torch.Tensor | list | tuple | dict):
                    state[name] = copy_state(value, _plain_if_replicated)


def _sharded_like(parameter: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    """Shard a full-size tensor like `parameter`; a sharded tensor or another subclass is returned as it is."""
    whole = _plain_if_replicated(tensor)
    if type(whole) is not torch.Tensor:
        return whole
    shard = part_of(whole, parameter).to(parameter.device, copy=True, memory_format=torch.contiguous_format)
    return dtensor_like(shard, parameter)


def _plain_if_replicated(tensor: Any) -> torch.Tensor:
    """Return the local tensor of a fully replicated DTensor, such as `parameter.new_zeros(size)`; others unchanged."""
    is_replicated = is_sharded(tensor) and all(placement.is_replicate() for placement in tensor.placements)
    return local_shard_of(tensor) if is_replicated else tensor


class StepCallbacks(NamedTuple):
    """Functions that are called during the step of an optimizer."""

    at_end: Callable[[], None] | None = None  # when it has its sharded parameters again
    on_use: Callable[[], None] | None = None  # if the script uses one of these meanwhile, or its gradient


class _OpenStep(NamedTuple):
    """An optimizer's step in progress, with the sharded `parameters` and their `states` before the step.

    Both are keyed by the id of the plain parameter that stands in.
    """

    parameters: dict[int, nn.Parameter]
    states: dict[int, dict[str, Any] | None]
    plain: list[nn.Parameter]  # kept alive, so that their ids stay valid
    callbacks: StepCallbacks

    def sharded_tensors(self) -> list[torch.Tensor]:
        pairs = ((sharded, sharded.grad) for sharded in self.parameters.values())
        return [tensor for pair in pairs for tensor in pair if tensor is not None]


class RowwiseSteps:
    """Lets optimizers see this worker's local shards as plain parameters, from `begin` to the end of their step."""

    def __init__(self) -> None:
        self._open_steps = list[_OpenStep]()
        self._hook = register_optimizer_step_post_hook(self._end)

    def close(self) -> None:
        self._hook.remove()

    def begin(self, optimizer: torch.optim.Optimizer, callbacks: StepCallbacks | None = None) -> None:
        """Replace an optimizer's sharded parameters and state by plain local shards, until its step ends.

        The device waits meanwhile, so this avoids calls for each parameter, and hashing a tensor is such a call.
        """
        sharded = list[Any]()
        plain = list[nn.Parameter]()
        for group in optimizer.param_groups:
            are_sharded = [*map(isinstance, group["params"], repeat(DTensor))]
            group_sharded = [*compress(group["params"], are_sharded)]
            stand_ins = plain_parameters(group_sharded)
            # The stand-ins take the places of the sharded parameters; all others stay.
            group["params"][:] = map_either(are_sharded, group["params"], lambda _, new=stand_ins: new, list)
            sharded += group_sharded
            plain += stand_ins
        state_by_id = dict(zip(map(id, optimizer.state), optimizer.state.values(), strict=True))
        states = [*map(state_by_id.get, map(id, sharded))]
        _replace_entries(optimizer.state, sharded, plain, plain_states(states))
        ids = [*map(id, plain)]
        step = _OpenStep(
            dict(zip(ids, sharded, strict=True)),
            dict(zip(ids, states, strict=True)),
            plain,
            callbacks or StepCallbacks(),
        )
        if step.callbacks.on_use is not None:
            for tensor in step.sharded_tensors():
                watch_use(tensor, step.callbacks.on_use)
        self._open_steps.append(step)

    @contextmanager
    def shown_to(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """Let an optimizer see plain local shards in this context, as it does in a step."""
        self.begin(optimizer)
        try:
            yield
        finally:
            self._end(optimizer)

    def _end(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Give an optimizer its sharded parameters and state back, and call the step's `at_end`."""
        if not self._open_steps:
            return
        step = self._open_steps.pop()  # empty if this step is nested in another one
        at_end, on_use = step.callbacks
        if on_use is not None:
            for tensor in step.sharded_tensors():
                unwatch(tensor)
        for group in optimizer.param_groups:
            group["params"][:] = map(step.parameters.get, map(id, group["params"]), [*group["params"]])
        state_by_id = dict(zip(map(id, optimizer.state), optimizer.state.values(), strict=True))
        sharded = [*step.parameters.values()]
        states = map(sharded_state, map(state_by_id.get, step.parameters), step.states.values(), sharded)
        _replace_entries(optimizer.state, step.plain, sharded, states)
        if at_end is not None:
            at_end()


def _replace_entries(
    table: dict[Any, Any], old_keys: Sequence[Any], new_keys: Sequence[Any], values: Iterable[Any]
) -> None:
    """Replace the entries of `old_keys` in a table by those of `new_keys`; empty values are left out."""
    old_ids = {*map(id, old_keys)}
    others = [entry for entry, its_id in zip(table.items(), map(id, table), strict=True) if its_id not in old_ids]
    new_entries = [entry for entry in zip(new_keys, values, strict=True) if entry[1]]
    table.clear()
    table.update(others + new_entries)
