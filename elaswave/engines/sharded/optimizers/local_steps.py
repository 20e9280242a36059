"""Lets optimizers step this worker's local shards as plain tensors.

torch would dispatch each operation for sharded tensors, which takes longer than computing it, and longer still when the
workers have just changed. For optimizers whose results depend on more than one row of a parameter, see
`unsharded_steps`.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress, repeat
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_shard_of, local_slice_of
from elaswave.engines.sharded.fsdp.held_tensors import unwatch, watch_use
from elaswave.engines.sharded.fsdp.plain_optimizers import plain_parameters, plain_states, sharded_state
from elaswave.state.placeholders import is_sharded
from elaswave.state.state_copies import copy_state, map_either


def use_shards(optimizer: torch.optim.Optimizer, sharded_of: Mapping[nn.Parameter, nn.Parameter]) -> None:
    """Give an optimizer sharded parameters in place of the unsharded ones that it was made for; its state follows."""
    for group in optimizer.param_groups:
        for unsharded in group["params"]:
            if unsharded in sharded_of and (state := optimizer.state.pop(unsharded, None)):
                optimizer.state[sharded_of[unsharded]] = {
                    name: _promoted_to_shard_dtype(value, unsharded, sharded_of[unsharded])
                    for name, value in state.items()
                }
        group["params"] = [sharded_of.get(unsharded, unsharded) for unsharded in group["params"]]
    shard_state(optimizer)


def _promoted_to_shard_dtype(value: Any, unsharded: nn.Parameter, sharded: nn.Parameter) -> Any:
    """Widen a state tensor that has the parameter's shape to the shard's dtype; return other values as they are.

    With mixed precision a shard is wider than the weight was, and torch would widen the state when it loads it.
    """
    if isinstance(value, torch.Tensor) and value.is_floating_point() and value.shape == unsharded.shape:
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
    unsharded = _plain_if_replicated(tensor)
    if type(unsharded) is not torch.Tensor:
        return unsharded
    shard = local_slice_of(unsharded, parameter).to(parameter.device, copy=True, memory_format=torch.contiguous_format)
    return dtensor_like(shard, parameter)


def _plain_if_replicated(tensor: Any) -> torch.Tensor:
    """Return the local tensor of a fully replicated DTensor, such as `parameter.new_zeros(size)`; others unchanged."""
    is_replicated = is_sharded(tensor) and all(placement.is_replicate() for placement in tensor.placements)
    return local_shard_of(tensor) if is_replicated else tensor


class StepCallbacks(NamedTuple):
    """Functions that are called during the step of an optimizer."""

    at_end: Callable[[], None] | None = None  # when it has its sharded parameters again
    on_use: Callable[[], None] | None = None  # if the script uses one of these meanwhile, or its gradient


class _StepInProgress(NamedTuple):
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


class LocalShardSteps:
    """Lets optimizers see this worker's local shards as plain parameters, from `begin` to the end of their step."""

    def __init__(self) -> None:
        self._steps_in_progress = list[_StepInProgress]()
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
            local_parameters = plain_parameters(group_sharded)
            # The local parameters take the places of the sharded parameters; all others stay.
            group["params"][:] = map_either(are_sharded, group["params"], lambda _, new=local_parameters: new, list)
            sharded += group_sharded
            plain += local_parameters
        state_by_id = dict(zip(map(id, optimizer.state), optimizer.state.values(), strict=True))
        states = [*map(state_by_id.get, map(id, sharded))]
        _replace_entries(optimizer.state, sharded, plain, plain_states(states))
        ids = [*map(id, plain)]
        step = _StepInProgress(
            dict(zip(ids, sharded, strict=True)),
            dict(zip(ids, states, strict=True)),
            plain,
            callbacks or StepCallbacks(),
        )
        if step.callbacks.on_use is not None:
            for tensor in step.sharded_tensors():
                watch_use(tensor, step.callbacks.on_use)
        self._steps_in_progress.append(step)

    @contextmanager
    def with_local_shards(self, optimizer: torch.optim.Optimizer) -> Generator[None]:
        """Let an optimizer see plain local shards in this context, as it does in a step."""
        self.begin(optimizer)
        try:
            yield
        finally:
            self._end(optimizer)

    def _end(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Give an optimizer its sharded parameters and state back, and call the step's `at_end`."""
        if not self._steps_in_progress:
            return
        step = self._steps_in_progress.pop()  # empty if this step is nested in another one
        at_end, on_use = step.callbacks
        if on_use is not None:
            for tensor in step.sharded_tensors():
                unwatch(tensor)
        for group in optimizer.param_groups:
            group["params"][:] = map(step.parameters.get, map(id, group["params"]), [*group["params"]], strict=True)
        state_by_id = dict(zip(map(id, optimizer.state), optimizer.state.values(), strict=True))
        sharded = [*step.parameters.values()]
        states = map(sharded_state, map(state_by_id.get, step.parameters), step.states.values(), sharded, strict=True)
        _replace_entries(optimizer.state, step.plain, sharded, states)
        if at_end is not None:
            at_end()


def _replace_entries(
    mapping: dict[Any, Any], old_keys: Sequence[Any], new_keys: Sequence[Any], values: Iterable[Any]
) -> None:
    """Replace the entries of `old_keys` in a table by those of `new_keys`; empty values are left out."""
    old_ids = {*map(id, old_keys)}
    others = [entry for entry, key_id in zip(mapping.items(), map(id, mapping), strict=True) if key_id not in old_ids]
    new_entries = [entry for entry in zip(new_keys, values, strict=True) if entry[1]]
    mapping.clear()
    mapping.update(others + new_entries)
