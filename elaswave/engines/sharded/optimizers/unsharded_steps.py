"""Runs optimizers that need unsharded parameters, such as Muon: each parameter is stepped by one worker.

The workers send it their shards of the weights, the gradient and the optimizer's state. It steps them with the script's
own optimizer, and sends the new shards back. Between steps all is sharded, so snapshots and checkpoints cover it.

`job.keep` tries the optimizer on small parameters, to see what it needs; a refusal says what that trial has observed.
An elementwise optimizer steps each worker's shard instead. Fused AdamW on a CPU takes this path, too, because its
rounding depends on an element's position. Results are bitwise identical to those of one process.

While it steps them, a worker holds its parameters whole. In a rechecked step, three workers step each parameter and
vote. State with the shape of its parameter is sharded, also if the constructor makes it, as Adagrad's does. Every
worker has the rest, such as Adafactor's factors. Hooks see the sharded model.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NoReturn

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from elaswave.config import Numerics
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import ShardedCore
from elaswave.engines.sharded.fsdp.dtensors import (
    dtensor_like,
    local_shard_of,
    local_slice_of,
    shard_rows,
    tensor_info_of,
)
from elaswave.engines.sharded.fsdp.held_tensors import unwatch, watch_use
from elaswave.engines.sharded.fsdp.plain_optimizers import make_innermost
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.optimizers.local_steps import shard_state
from elaswave.engines.sharded.optimizers.quantized import Quantizer, quantizer_of
from elaswave.engines.sharded.optimizers.recheck import OptimizerRecheck
from elaswave.errors import NotElastic
from elaswave.script.optimizer_trials import step_apart, steps_by_row, why_not_whole
from elaswave.state import states
from elaswave.state.placeholders import ShardedTensorInfo, is_sharded

VOTES = 3  # workers that step each parameter in a step that is rechecked


def assign_ranks(sizes: Sequence[int], workers: int) -> list[int]:
    """Return the rank that steps each parameter. The largest come first, each to the rank with the least so far."""
    loads = [(0, rank) for rank in range(workers)]
    ranks = [0] * len(sizes)
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        load, ranks[index] = loads[0]
        heapq.heapreplace(loads, (load + sizes[index], ranks[index]))
    return ranks


def shard_in(unsharded: torch.Tensor, tensor_info: ShardedTensorInfo, grid: Grid, rank: int) -> torch.Tensor:
    """Return the view of an unsharded tensor that is the shard of a rank."""
    grid = grid.divided_by(tensor_info.mp_size)
    _, index, mp_rank = grid.coordinates(rank)
    if tensor_info.is_divided:
        unsharded = unsharded.tensor_split(grid.mp_size, tensor_info.divided_dim or 0)[mp_rank]
    rows = shard_rows(len(unsharded), grid.shards, index)
    return unsharded[rows.start : rows.stop]


def source_ranks(tensor_info: ShardedTensorInfo, grid: Grid, rank: int) -> tuple[int, ...]:
    """Return the ranks in a worker's replica whose shards make up the unsharded tensor."""
    return grid.divided_by(tensor_info.mp_size).ranks_along(
        "shards partners" if tensor_info.is_divided else "shards", rank
    )


class UnshardedSteps:
    """Lets optimizers that need unsharded parameters see them, between the script's own hooks."""

    def __init__(self, engine: ShardedCore, collectives: Collectives, optimizer_recheck: OptimizerRecheck) -> None:
        """Register a global hook before every optimizer step, to find the optimizers that need unsharded parameters."""
        self._collectives = collectives
        self._optimizer_recheck = optimizer_recheck
        self._engine = engine
        self._hooks = dict[Optimizer, tuple[Any, Any]]()
        self._quantizers = dict[Optimizer, Quantizer]()
        # Functions that end the steps in progress; there are several if `step` calls that of its base class.
        self._step_finalizers = list[Callable[[], None]]()
        self._early_hook = register_optimizer_step_pre_hook(self._before_hooks)

    def close(self) -> None:
        """Remove all optimizer hooks."""
        self._early_hook.remove()
        for before, after in self._hooks.values():
            before.remove()
            after.remove()

    def __contains__(self, optimizer: Optimizer) -> bool:
        return optimizer in self._hooks

    def admit(self, optimizer: Optimizer) -> None:
        """Register hooks that give an optimizer unsharded parameters in its steps, unless it can step local shards.

        Raises NotElastic if it can't step each parameter by itself either.
        """
        needs_same_bits = self._engine.member.config.training.numerics is not Numerics.FAST
        if optimizer in self or not _sharded_parameters(optimizer):
            return
        shard_state(optimizer)
        if (quantizer := quantizer_of(optimizer)) is not None:
            self._quantizers[optimizer] = quantizer
        elif steps_by_row(optimizer, exactly=needs_same_bits):
            return
        elif why_not := why_not_whole(optimizer):
            reason = f"can't step each parameter of a sharded model by itself: {why_not}"
            raise NotElastic("optimizer", type(optimizer).__name__, reason, "See docs/sharded.md#optimizers")
        before = optimizer.register_step_pre_hook(self._begin)
        self._hooks[optimizer] = before, optimizer.register_step_post_hook(lambda *_: self._step_finalizers.pop()())

    def _before_hooks(self, optimizer: Optimizer, *_: object) -> None:
        """Move this class's hooks inside the script's, which are to see sharded parameters; runs before every step."""
        if not self._engine.has_begun:  # to load a checkpoint, torch first makes a state by a step with a rate of 0
            self.admit(optimizer)
        if optimizer in self:
            make_innermost(optimizer, *self._hooks[optimizer])

    def _begin(self, optimizer: Optimizer, *_: object) -> None:
        """Gather the unsharded parameters for an optimizer's step; this is its last hook before that step."""
        engine = self._engine
        if not _sharded_parameters(optimizer):
            self._step_finalizers.append(lambda: None)
            return
        if not engine.has_begun and any(group.get("lr") for group in optimizer.param_groups):
            reason = "needs whole parameters, and so the other workers"
            raise NotElastic("optimizer.step()", type(optimizer).__name__, reason, "call it within job.steps")
        self._collectives.check_all_do(f"steps {type(optimizer).__name__}")
        step = UnshardedStep(
            engine, optimizer, self._quantizers.get(optimizer), self._collectives, self._optimizer_recheck
        )
        step.begin()
        self._step_finalizers.append(step.end)


class UnshardedStep:
    """One step of an optimizer on unsharded parameters. If the other workers can't answer, it changes no weights."""

    def __init__(
        self,
        engine: ShardedCore,
        optimizer: Optimizer,
        quantizer: Quantizer | None,
        collectives: Collectives,
        optimizer_recheck: OptimizerRecheck,
    ) -> None:
        """Assign each trained parameter to the rank that will gather it and run the optimizer on it."""
        self._collectives = collectives
        self._optimizer_recheck = optimizer_recheck
        self._engine = engine
        self._optimizer = optimizer
        self._quantizer = quantizer
        self._grid = engine.grid
        self._rank = engine.registered.rank
        self._groups = [group["params"] for group in optimizer.param_groups]
        self._parameters = [
            parameter
            for parameter in _sharded_parameters(optimizer)
            if parameter.requires_grad or parameter.grad is not None
        ]
        # The rank that steps each parameter.
        self._stepping_ranks = assign_ranks([parameter.numel() for parameter in self._parameters], self._grid.size)
        self._unsharded_copies = dict[int, nn.Parameter]()  # unsharded copies stepped here, by index in `_parameters`
        self._after_step = ExitStack()

    def begin(self) -> None:
        """Gather the parameters that this worker steps, and put them in the optimizer in place of the sharded ones."""
        optimizer = self._optimizer
        is_checked = self._engine.can_communicate and self._engine.loop.checks.rechecks.checks_updates
        self._collectives.communicate(partial(self._gather, min(VOTES if is_checked else 1, self._grid.size)))
        if is_checked and self._engine.can_communicate:
            by_stepping_rank = defaultdict[int, dict[int, nn.Parameter]](dict)
            for index, unsharded in self._unsharded_copies.items():
                by_stepping_rank[self._stepping_ranks[index]][index] = unsharded
            self._after_step.callback(self._optimizer_recheck.verify(optimizer, by_stepping_rank))
        unsharded_of = {self._parameters[index]: unsharded for index, unsharded in self._unsharded_copies.items()}
        if self._quantizer is not None:
            self._after_step.enter_context(self._quantizer.stepping(unsharded_of))
        for group, parameters in zip(optimizer.param_groups, self._groups, strict=True):
            replaced = (unsharded_of.get(parameter, parameter) for parameter in parameters)
            group["params"] = [parameter for parameter in replaced if not is_sharded(parameter)]
        for parameter in self._parameters:
            watch_use(parameter, partial(_refuse_use, optimizer))

    def end(self) -> None:
        """Give the optimizer its sharded parameters back, and scatter the new weights and states to all workers."""
        optimizer = self._optimizer
        for parameter in self._parameters:
            unwatch(parameter)
        self._after_step.close()
        for group, parameters in zip(optimizer.param_groups, self._groups, strict=True):
            group["params"] = parameters
        new_states = {index: optimizer.state.pop(unsharded, {}) for index, unsharded in self._unsharded_copies.items()}
        self._collectives.communicate(partial(self._scatter, new_states))
        if not self._engine.can_communicate:
            self._make_missing_states()

    def _gather(self, num_ranks_per_parameter: int) -> None:
        """Gather each parameter, with gradient and state, on the rank that steps it and on those that verify it."""
        transfer = TransferPlan(self._grid, self._rank)
        gathered = dict[int, tuple[nn.Parameter, dict[str, Any]]]()
        for index, (parameter, stepping_rank) in enumerate(zip(self._parameters, self._stepping_ranks, strict=True)):
            ranks = [(stepping_rank + offset) % self._grid.size for offset in range(num_ranks_per_parameter)]
            unsharded, state = self._as_unsharded(parameter, partial(transfer.gather, ranks=ranks))
            if self._rank in ranks:
                gathered[index] = unsharded, state
        transfer.run(self._engine, self._collectives)
        for index, (unsharded, state) in gathered.items():
            self._unsharded_copies[index] = unsharded
            self._optimizer.state[unsharded] = state

    def _as_unsharded(
        self, parameter: nn.Parameter, unsharded_of: Callable[[torch.Tensor], torch.Tensor]
    ) -> tuple[nn.Parameter, dict[str, Any]]:
        """Return a plain parameter with its gradient, and its state; `unsharded_of` unshards each sharded tensor."""
        unsharded = nn.Parameter(unsharded_of(parameter), requires_grad=parameter.requires_grad)
        unsharded.grad = None if parameter.grad is None else unsharded_of(parameter.grad)
        state = self._optimizer.state.get(parameter, {})
        return unsharded, {name: unsharded_of(value) if is_sharded(value) else value for name, value in state.items()}

    def _scatter(self, new_states: Mapping[int, Mapping[str, Any]]) -> None:
        """Send the new weights and states from the workers that have stepped them to all.

        Tensors with the shape of their parameter are sharded like it; all workers get the rest of a state.
        """
        engine = self._engine
        own_descriptions = [
            self._describe_state(state, self._parameters[index])
            for index, state in new_states.items()
            if self._stepping_ranks[index] == self._rank
        ]
        descriptions = [
            *map(iter, states.all_gather(engine.loop.workers.group, own_descriptions, engine.member.device))
        ]
        transfer = TransferPlan(self._grid, self._rank)
        for index, (parameter, stepping_rank) in enumerate(zip(self._parameters, self._stepping_ranks, strict=True)):
            transfer.scatter(self._unsharded_copies.get(index), parameter, stepping_rank)
            for name, sharded in self._allocate_state(parameter, next(descriptions[stepping_rank])):
                transfer.scatter(new_states.get(index, {}).get(name), sharded, stepping_rank)
        transfer.run(engine, self._collectives)

    def _describe_state(
        self, state: Mapping[str, Any], parameter: nn.Parameter
    ) -> list[tuple[str, torch.dtype | None, Any]]:
        """Describe a parameter's new optimizer state, so that all workers can make room for their shards of it.

        Each entry gives its name, its dtype if it is to be sharded, and otherwise its value.
        """
        description = list[tuple[str, torch.dtype | None, Any]]()
        for name, value in state.items():
            if isinstance(value, torch.Tensor) and type(value) not in (torch.Tensor, nn.Parameter):
                reason = f"keeps {name} as a {type(value).__name__}, which can't be sharded"
                raise NotElastic("job.keep", type(self._optimizer).__name__, reason, "use a state of plain tensors")
            has_parameter_shape = isinstance(value, torch.Tensor) and value.shape == parameter.shape
            description.append((name, value.dtype, None) if has_parameter_shape else (name, None, value))
        return description

    def _allocate_state(
        self, parameter: nn.Parameter, description: Sequence[tuple[str, torch.dtype | None, Any]]
    ) -> list[tuple[str, torch.Tensor]]:
        """Give a parameter a new optimizer state, and return its sharded tensors, which are still to be filled.

        An entry of `description` is (name, dtype, None) for a sharded tensor, and otherwise (name, None, value).
        """
        before = self._optimizer.state.pop(parameter, {})
        state = dict[str, Any]()
        for name, dtype, value in description:
            if dtype is None:
                state[name] = value
            elif is_sharded(before.get(name)) and before[name].dtype == dtype:
                state[name] = before[name]
            else:
                state[name] = dtensor_like(torch.zeros_like(local_shard_of(parameter), dtype=dtype), parameter)
        if state:
            self._optimizer.state[parameter] = state
        return [(name, value) for name, value in state.items() if is_sharded(value)]

    def _make_missing_states(self) -> None:
        """Make the missing optimizer states from this worker's shards alone, as the other workers can't answer.

        Scripts and checkpoints expect a state after the first step.
        """
        for group_index, group in enumerate(self._optimizer.param_groups):
            for index, parameter in enumerate(group["params"]):
                entries = self._optimizer.state.get(parameter, {}).values()
                if not is_sharded(parameter) or parameter.grad is None or any(map(torch.is_tensor, entries)):
                    continue
                unsharded, state = self._as_unsharded(parameter, _zero_padded_to_full)
                if self._quantizer is None:
                    state = step_apart(self._optimizer, group, unsharded, state)
                else:
                    state = self._quantizer.initial_state(unsharded, group_index, index)
                for name, sharded in self._allocate_state(parameter, self._describe_state(state, parameter)):
                    local_shard_of(sharded).copy_(local_slice_of(state[name], sharded))


class TransferPlan:
    """A batch of gathers and scatters of sharded tensors; all workers plan the same ones, in the same order."""

    def __init__(self, grid: Grid, rank: int) -> None:
        """Begin an empty plan of sends, receives and local copies."""
        self._grid = grid
        self._rank = rank
        self._sends = list[tuple[int, torch.Tensor]]()
        self._receives = list[tuple[int, torch.Tensor]]()
        self._copies = list[tuple[torch.Tensor, torch.Tensor]]()  # (target, source), copied after the receives

    def gather(self, sharded: torch.Tensor, ranks: Sequence[int]) -> torch.Tensor:
        """Plan to gather a tensor on these ranks, and return the tensor that `run` fills; empty on other ranks."""
        tensor_info = tensor_info_of(sharded, self._grid.degrees)
        own_shard = local_shard_of(sharded)
        own_sources = source_ranks(tensor_info, self._grid, self._rank)
        for rank in ranks:
            if rank != self._rank and rank in own_sources:
                self._sends.append((rank, own_shard.contiguous()))
        if self._rank not in ranks:
            return own_shard.new_empty(0)
        unsharded = own_shard.new_empty(tensor_info.shape)
        for rank in own_sources:
            self._receive(shard_in(unsharded, tensor_info, self._grid, rank), rank, own_shard)
        return unsharded

    def scatter(self, unsharded: torch.Tensor | None, sharded: torch.Tensor, source: int) -> None:
        """Plan to fill the shards of all workers from the unsharded tensor that rank `source` has."""
        own_shard = local_shard_of(sharded)
        if source != self._rank:
            self._receive(own_shard, source, own_shard)
            return
        assert unsharded is not None
        tensor_info = tensor_info_of(sharded, self._grid.degrees)
        for rank in range(self._grid.size):
            shard = shard_in(unsharded.detach(), tensor_info, self._grid, rank)
            if rank == self._rank:
                self._copies.append((own_shard, shard))
            else:
                self._sends.append((rank, shard.contiguous()))

    def _receive(self, target: torch.Tensor, rank: int, own_shard: torch.Tensor) -> None:
        """Plan to fill `target` from `rank`, or from `own_shard` if that rank is this worker."""
        if rank == self._rank:
            self._copies.append((target, own_shard))
        elif target.is_contiguous():
            self._receives.append((rank, target))
        else:
            buffer = target.new_empty(target.shape)
            self._receives.append((rank, buffer))
            self._copies.append((target, buffer))

    def run(self, engine: ShardedCore, collectives: Collectives) -> None:
        """Carry out all planned sends, receives and copies. Raises PeerLost."""
        devices = (
            fsdp_param.sharded_param.device for _, unit in engine.registered.units for fsdp_param in unit.fsdp_params
        )
        for device in dict.fromkeys(devices):
            collectives.shift(device, [*_messages_on(device, self._sends)], [*_messages_on(device, self._receives)])
        for target, source in self._copies:
            target.copy_(source)


def _messages_on(
    device: torch.device, messages: Sequence[tuple[int, torch.Tensor]]
) -> Iterator[tuple[int, torch.Tensor]]:
    """Yield the non-empty messages, (rank, tensor), whose tensors are on this device, flattened."""
    return ((rank, tensor.view(-1)) for rank, tensor in messages if tensor.device == device and tensor.numel())


def _sharded_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"] if is_sharded(parameter)]


def _zero_padded_to_full(sharded: Any) -> torch.Tensor:
    """Return an unsharded tensor that has this worker's shard in its place, and zeros elsewhere."""
    unsharded = local_shard_of(sharded).new_zeros(sharded.shape)
    local_slice_of(unsharded, sharded).copy_(local_shard_of(sharded))
    return unsharded


def _refuse_use(optimizer: Optimizer) -> NoReturn:
    reason = "steps whole parameters on other workers, and uses the model meanwhile"
    raise NotElastic("optimizer.step()", type(optimizer).__name__, reason, "do that in a hook, or after the step")
