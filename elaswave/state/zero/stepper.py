"""Lets a torch optimizer step some parts of a flat shard, as if they were its parameters."""

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, Protocol, runtime_checkable

import torch
from torch import nn

from elaswave.base.tensor_blocks import Scalars
from elaswave.state.zero.adamw import Shard
from elaswave.state.zero.schema import FRESH, MASTER, Options, UpdateRule, group_marks, tiny_optimizer

Run = tuple[int, int]  # the first element of a part of a shard, and the one after its last
Views = list[tuple[nn.Parameter, dict[str, torch.Tensor]]]  # every parameter with its part of every tensor of a slot


@runtime_checkable
class StepsShard(Protocol):
    """An optimizer that can step a whole shard at once, without changing its input."""

    def step_shard(self, before: Shard, after: Shard, group_ranges: Sequence[torch.Tensor], scale: float) -> None:
        """Update a shard, see `AdamW.step_shard`. Each group has one parameter, which only holds the scalars."""
        ...


class Stepper:
    """Steps the parts of a shard whose scalar state, such as the step count, is the same within each parameter group.

    Args:
        runs_by_group: the parts to step in each group.
        unchanged: the parts that an optimizer which `StepsShard` only copies.
        device: where the shard is stepped.
    """

    def __init__(
        self, rule: UpdateRule, runs_by_group: Sequence[Sequence[Run]], unchanged: Sequence[Run], device: torch.device
    ) -> None:
        """Make a parameter for each run, unless the optimizer steps whole shards."""
        self._rule = rule
        # one dummy element per group: it keeps the group's scalars even if the shard has no part of the group
        self._sentinels = [nn.Parameter(torch.zeros(1, dtype=torch.float32)) for _ in runs_by_group]
        for sentinel in self._sentinels:
            sentinel.grad = torch.zeros(1, dtype=torch.float32)
        all_runs = [*runs_by_group, unchanged] if unchanged else runs_by_group
        self._group_ranges = [torch.tensor(runs, dtype=torch.int64).view(-1, 2) for runs in all_runs]
        steps_in_place = not steps_shard(rule)
        no_values = torch.empty(0, dtype=torch.float32, device=device)
        self._parameters = [
            [(nn.Parameter(no_values), first, last) for first, last in runs if steps_in_place] for runs in runs_by_group
        ]
        self._optimizer: torch.optim.Optimizer | None = None

    def step(
        self, scalars: Scalars, options: Options, before: Shard, after: Mapping[str, torch.Tensor], scale: float
    ) -> Scalars:
        """Step from the state with these `scalars`, and return the new ones.

        An optimizer that `StepsShard` reads `before`, and multiplies its gradient by `scale`. Any other one steps
        `after` in place, and reads only the gradient, which must be scaled already.
        """
        views = [
            (parameter, {kind: tensor[first:last] for kind, tensor in after.items()})
            for parameter, first, last in chain(*self._parameters)
        ]
        optimizer = self._bind_optimizer(views, scalars)
        for group, group_options in zip(optimizer.param_groups, options, strict=True):
            group.update(group_options)
        if isinstance(optimizer, StepsShard):
            optimizer.step_shard(before, (after[MASTER], after, None), self._group_ranges, scale)
        else:
            self._step_in_place(optimizer, views, before[2])
        return self._read_scalars(optimizer)

    def _step_in_place(self, optimizer: torch.optim.Optimizer, views: Views, gradient: torch.Tensor | None) -> None:
        assert gradient is not None
        for parameter, first, last in chain(*self._parameters):
            parameter.grad = gradient[first:last]
        optimizer.step()
        for parameter, *_ in chain(*self._parameters):
            parameter.grad = None
        self._copy_back_replaced(optimizer, views)

    def _bind_optimizer(self, views: Views, scalars: Scalars) -> torch.optim.Optimizer:
        """Return the torch optimizer, with its parameters and state pointing into the slot of `views`.

        It also gets the `scalars`: the state that isn't per element, such as step counts.
        """
        for parameter, tensors in views:
            parameter.data = tensors[MASTER]
        if scalars[FRESH] or self._optimizer is None:
            groups = zip(self._parameters, self._sentinels, strict=True)
            self._optimizer = self._rule.make_optimizer(
                [[*(entry[0] for entry in entries), sentinel] for entries, sentinel in groups]
            )
        schema = self._rule.schema
        for index, group in enumerate(self._optimizer.param_groups):  # some scalars are only kept with certain options
            names = {name: f"{index}.group.{name}" for name in schema.group_scalars}
            group.update((name, scalars[key]) for name, key in names.items() if key in scalars)
        if scalars[FRESH]:
            return self._optimizer
        state = self._optimizer.state
        for parameter, tensors in views:
            state[parameter].update((kind, tensor) for kind, tensor in tensors.items() if kind != MASTER)
        for sentinel in self._sentinels:
            for kind, dtype in schema.kinds.items():
                if kind != MASTER:
                    state[sentinel].setdefault(kind, torch.zeros(1, dtype=dtype))
        for index, group in enumerate(self._optimizer.param_groups):
            values = {name: scalars[f"{index}.{name}"] for name in schema.scalars if f"{index}.{name}" in scalars}
            for parameter in group["params"]:
                self._set_scalars(state[parameter], values)
        return self._optimizer

    def _sentinel_of(self, group: Mapping[str, Any]) -> nn.Parameter:
        """Return a parameter group's dummy parameter, which has its scalar state even if the shard has none of it."""
        return next(
            parameter
            for parameter in reversed(group["params"])
            if any(parameter is sentinel for sentinel in self._sentinels)
        )

    def _set_scalars(self, state: dict[str, Any], values: Scalars) -> None:
        """Write single numbers, such as the step count, into a parameter's `state`, in the types that it expects."""
        for name, value in values.items():
            dtype = self._rule.schema.scalars[name]
            if dtype is None:
                state[name] = value
            elif name in state:
                state[name].fill_(value)
            else:
                state[name] = torch.tensor(value, dtype=dtype)

    def _copy_back_replaced(self, optimizer: torch.optim.Optimizer, views: Views) -> None:
        """Copy state that the optimizer has replaced, instead of changing it in place, back into the slot."""
        for parameter, tensors in views:
            if parameter.data_ptr() != tensors[MASTER].data_ptr():
                tensors[MASTER].copy_(parameter)
            state = optimizer.state[parameter]
            for kind, tensor in tensors.items():
                if kind != MASTER and (replacement := state.get(kind)) is not None and replacement is not tensor:
                    tensor.copy_(replacement)
                    state[kind] = tensor

    def _read_scalars(self, optimizer: torch.optim.Optimizer) -> dict[str, float | int | bool | None]:
        """Return the optimizer's state that isn't per element, such as step counts, to store it with a version.

        Names begin with the number of their parameter group.
        """
        scalars: dict[str, float | int | bool | None] = {FRESH: False, **group_marks(self._rule.groups)}
        for index, group in enumerate(optimizer.param_groups):
            state = optimizer.state[self._sentinel_of(group)]
            for name, dtype in self._rule.schema.scalars.items():
                if name in state:
                    scalars[f"{index}.{name}"] = state[name] if dtype is None else state[name].item()
            for name in self._rule.schema.group_scalars:
                if name in group:
                    scalars[f"{index}.group.{name}"] = group[name]
        return scalars


def steps_shard(rule: UpdateRule) -> bool:
    return isinstance(tiny_optimizer(rule.make, rule.groups), StepsShard)


def optimizer_groups(rule: UpdateRule) -> dict[int, int]:
    """Return for each group of a rule the number that it has in the optimizer, which may merge or reorder groups."""
    dummies = {nn.Parameter(torch.zeros(1)): number for number in range(len(rule.groups.spans))}
    optimizer = rule.make_optimizer([[dummy] for dummy in dummies])
    return {
        dummies[parameter]: number
        for number, group in enumerate(optimizer.param_groups)
        for parameter in dummies.keys() & group["params"]
    }
