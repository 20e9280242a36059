"""Steps of optimizers on this worker's rows alone.

torch would dispatch each operation for sharded tensors, which takes longer than computing it, and longer still when the
members have just changed. For optimizers whose results depend on more than a row, see `whole_steps`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

from elaswave.engines.sharded.torch_fsdp import has_rows, local_of, own_rows, part_of, unwatch, watch, with_rows
from elaswave.script.kept import is_sharded
from elaswave.state.states import copy_state


def use_shards(optimizer: torch.optim.Optimizer, sharded_of: Mapping[nn.Parameter, nn.Parameter]) -> None:
    """Give an optimizer sharded parameters in place of the whole ones that it was made for; its state follows."""
    for group in optimizer.param_groups:
        for whole in group["params"]:
            if whole in sharded_of and (state := optimizer.state.pop(whole, None)):
                optimizer.state[sharded_of[whole]] = {
                    name: _widened(value, whole, sharded_of[whole]) for name, value in state.items()
                }
        group["params"] = [sharded_of.get(whole, whole) for whole in group["params"]]
    shard_state(optimizer)


def _widened(value: Any, whole: nn.Parameter, sharded: nn.Parameter) -> Any:
    """With mixed precision a shard is wider than the weight was, and torch would widen the state when it loads it."""
    if isinstance(value, torch.Tensor) and value.is_floating_point() and value.shape == whole.shape:
        return value.to(torch.promote_types(value.dtype, sharded.dtype))
    return value


def shard_state(optimizer: torch.optim.Optimizer) -> None:
    """However a constructor has made it: shard what has the shape of a sharded parameter, and leave the rest plain."""
    for parameter, state in optimizer.state.items():
        if isinstance(parameter, torch.Tensor) and is_sharded(parameter):
            for name, value in state.items():
                if isinstance(value, torch.Tensor) and value.shape == parameter.shape:
                    state[name] = _sharded_like(parameter, value)
                elif isinstance(value, torch.Tensor | list | tuple | dict):
                    state[name] = copy_state(value, _plain_if_replicated)


def _sharded_like(parameter: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    whole = _plain_if_replicated(tensor)
    if type(whole) is not torch.Tensor:
        return whole
    rows = part_of(whole, parameter).to(parameter.device, copy=True, memory_format=torch.contiguous_format)
    return with_rows(rows, parameter)


def _plain_if_replicated(tensor: Any) -> torch.Tensor:
    """`parameter.new_zeros(size)` is a DTensor of which every worker has all."""
    is_replicated = is_sharded(tensor) and all(placement.is_replicate() for placement in tensor.placements)
    return own_rows(tensor) if is_replicated else tensor


class StepCallbacks(NamedTuple):
    """Are called in the step of an optimizer."""

    at_end: Callable[[], None] | None = None  # when it has its sharded parameters again
    on_use: Callable[[], None] | None = None  # if the script uses one of these meanwhile, or its gradient


class _Pair(NamedTuple):
    """A parameter, what stands for it in a step, and by name the sharded tensors of its state before that."""

    sharded: nn.Parameter
    plain: nn.Parameter
    sharded_state: dict[str, DTensor]

    def with_sharded_tensors(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Those that the optimizer has changed in place are the same objects as before."""
        shape = self.plain.shape
        result = dict(state)
        for name, value in state.items():
            if isinstance(value, torch.Tensor) and value.shape == shape:
                is_same = name in self.sharded_state and has_rows(self.sharded_state[name], value, self.sharded)
                result[name] = self.sharded_state[name] if is_same else with_rows(value, self.sharded)
        return result


class RowwiseSteps:
    """Lets optimizers see plain parameters with this worker's rows, from `begin` to the end of their step."""

    def __init__(self) -> None:
        self._open_steps = list[tuple[list[_Pair], StepCallbacks]]()
        self._hook = register_optimizer_step_post_hook(self._end)

    def close(self) -> None:
        self._hook.remove()

    def begin(self, optimizer: torch.optim.Optimizer, callbacks: StepCallbacks | None = None) -> None:
        callbacks = callbacks or StepCallbacks()
        pairs = list[_Pair]()
        for group in optimizer.param_groups:
            for index, sharded in enumerate(group["params"]):
                if not is_sharded(sharded):
                    continue
                plain = nn.Parameter(local_of(sharded), requires_grad=sharded.requires_grad)
                plain.grad = None if sharded.grad is None else local_of(sharded.grad)
                group["params"][index] = plain
                sharded_state = dict[str, DTensor]()
                if state := optimizer.state.pop(sharded, None):
                    sharded_state = {name: value for name, value in state.items() if isinstance(value, DTensor)}
                    optimizer.state[plain] = {
                        **state,
                        **{name: local_of(value) for name, value in sharded_state.items()},
                    }
                pairs.append(_Pair(sharded, plain, sharded_state))
        if callbacks.on_use is not None:
            for tensor in _sharded_tensors(pairs):
                watch(tensor, callbacks.on_use)
        self._open_steps.append((pairs, callbacks))

    @contextmanager
    def shown_to(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """In this context the optimizer sees them, too."""
        self.begin(optimizer)
        try:
            yield
        finally:
            self._end(optimizer)

    def _end(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not self._open_steps:
            return
        pairs, (at_end, on_use) = self._open_steps.pop()  # none within a step that another one calls
        if on_use is not None:
            for tensor in _sharded_tensors(pairs):
                unwatch(tensor)
        by_plain = {id(pair.plain): pair for pair in pairs}
        for group in optimizer.param_groups:
            for index, plain in enumerate(group["params"]):
                if (pair := by_plain.get(id(plain))) is None:
                    continue
                group["params"][index] = pair.sharded
                if state := optimizer.state.pop(plain, None):
                    optimizer.state[pair.sharded] = pair.with_sharded_tensors(state)
        if at_end is not None:
            at_end()


def _sharded_tensors(pairs: Sequence[_Pair]) -> list[torch.Tensor]:
    return [tensor for sharded, *_ in pairs for tensor in (sharded, sharded.grad) if tensor is not None]
