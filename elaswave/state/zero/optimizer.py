"""Run any elementwise torch optimizer on one shard, with two buffers, so that a step can be rolled back.

ZeRO stage 1 (https://arxiv.org/abs/1910.02054): master weights and optimizer state exist once over all owners. A step
computes the next version in the other slot, and leaves the committed version unchanged; a commit switches the slots.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain, pairwise
from typing import Any, Protocol, runtime_checkable

import torch
from torch import nn

from elaswave.base.allocation import allocate, touch_pages
from elaswave.base.device import CPU
from elaswave.base.device_copies import Wait, pinned
from elaswave.base.kernels.loops import to_float
from elaswave.base.ranges import Range, count, intersect, join
from elaswave.base.tensor_blocks import Scalars, ShardSlot
from elaswave.errors import ConfigError
from elaswave.state.zero.adamw import Shard
from elaswave.state.zero.schema import FRESH, MASTER, UpdateRule, discover, group_marks, match_scalars, tiny_optimizer

Run = tuple[int, int]
Views = list[tuple[nn.Parameter, dict[str, torch.Tensor]]]  # every parameter with its part of every tensor of a slot


@runtime_checkable
class StepsShard(Protocol):
    """An optimizer that can step a whole shard at once, without changing its input."""

    def step_shard(self, before: Shard, after: Shard, group_ranges: Sequence[torch.Tensor], scale: float) -> None:
        """Update a shard, see `AdamW.step_shard`. Each group has one parameter, which only holds the scalars."""
        ...


def runs_in_shard(ranges: Sequence[Range], spans: Sequence[Range]) -> tuple[Run, ...]:
    """Return the local (first, last) parts of a shard that are inside some global spans.

    The shard is given by its ascending global `ranges`.
    """
    local_runs: list[Run] = []
    inside = deque(intersect(ranges, spans))
    local = 0
    for start, stop in ranges:
        while inside and inside[0][0] < stop:
            first, last = inside.popleft()
            local_runs.append((local + first - start, local + last - start))
        local += stop - start
    return join(local_runs)


def as_float(gradient: torch.Tensor) -> torch.Tensor:
    """Return a reduced gradient as float32, converted if it is fixed-point sums."""
    if gradient.dtype is not torch.int64:
        return gradient
    converted = torch.empty(gradient.shape, dtype=torch.float32, device=gradient.device)
    to_float(gradient, converted)
    return converted


class ShardedOptimizer:
    """Steps one shard of the master weights and optimizer state, and keeps the version before for a rollback.

    Args:
        ranges: ascending global element ranges of the shard; all flat tensors here are in their order.
        slots: two slots to work on, instead of new ones; `select` chooses the version to step from. If both are the
            same slot, a step overwrites that version.
        allocate: (elements, dtype) -> zeroed memory.

    Attributes:
        group_ranges: per parameter group (s, 2) int64, the (first, last) parts of the shard that belong to it; and a
        last
            entry with frozen elements, if the model has any.
    """

    def __init__(
        self,
        rule: UpdateRule,
        ranges: Sequence[Range],
        slots: Sequence[ShardSlot] = (),
        *,
        allocate: Callable[..., torch.Tensor] = allocate,
    ) -> None:
        """Allocate two buffers (slots) for the shard, and make parameters that are views of its parameter groups."""
        self.rule = rule
        self.ranges = tuple(ranges)
        self.num_elements = count(ranges)
        self._slots = list(slots) or [ShardSlot(rule.schema.kinds, self.num_elements, allocate) for _ in range(2)]
        self._working_slots = self._make_working_slots()
        self._current = 0  # index of the committed slot
        runs_by_group = [runs_in_shard(self.ranges, spans) for spans in rule.groups.spans]
        # one dummy element per group: it keeps the group's scalars even if the shard has no part of the group
        self._sentinels = [nn.Parameter(torch.zeros(1, dtype=torch.float32)) for _ in runs_by_group]
        for sentinel in self._sentinels:
            sentinel.grad = torch.zeros(1, dtype=torch.float32)
        steps_in_place = not isinstance(rule.make_optimizer([[sentinel] for sentinel in self._sentinels]), StepsShard)
        frozen_runs = [runs_in_shard(self.ranges, rule.groups.frozen)] if rule.groups.frozen else []
        self.group_ranges = [
            torch.tensor(group_runs, dtype=torch.int64).view(-1, 2) for group_runs in (*runs_by_group, *frozen_runs)
        ]
        master = self._working_slots[0].tensors[MASTER]
        self._parameters = [
            [(nn.Parameter(master[first:last]), first, last) for first, last in group_runs if steps_in_place]
            for group_runs in runs_by_group
        ]
        self._views = [self._views_of(slot) for slot in self._working_slots]
        self._optimizer: torch.optim.Optimizer | None = None

    def _make_working_slots(self) -> list[ShardSlot]:
        """Return the slots that steps are computed in."""
        return self._slots

    def _views_of(self, slot: ShardSlot) -> Views:
        """Pair each parameter that the torch optimizer steps with its part of a slot's weights and state, by kind."""
        return [
            (parameter, {kind: tensor[first:last] for kind, tensor in slot.tensors.items()})
            for parameter, first, last in chain(*self._parameters)
        ]

    @property
    def _other(self) -> int:
        """Index of the slot that the next step fills."""
        return 1 - self._current

    @property
    def committed(self) -> int | None:
        return self._slots[self._current].version

    @property
    def versions(self) -> tuple[int, ...]:
        """The complete versions: the committed one, then that of the other slot."""
        both = (self._slots[self._current].version, self._slots[self._other].version)
        return tuple(version for version in both if version is not None)

    def state(self, version: int | None = None) -> ShardSlot:
        """Return the shard's state after step `version`, by default the committed one; KeyError if it is not here."""
        version = self.committed if version is None else version
        for slot in self._slots:
            if version is not None and slot.version == version:
                return slot
        raise KeyError(f"version {version} is not here; {self.versions} are")

    def initialise(self, master: torch.Tensor) -> None:
        """Set the state before the first step: these master weights, and no optimizer state yet."""
        slot = self.staging()
        slot.raw.zero_()
        slot.tensors[MASTER].copy_(master)
        self.adopt(0, {FRESH: True})

    def staging(self) -> ShardSlot:
        """Invalidate both buffers, and return one to load a state into; nothing is committed until `adopt`."""
        for slot in self._slots:
            slot.version = None
        return self._slots[self._current]

    def adopt(self, version: int, scalars: Scalars) -> None:
        """Commit the state that was loaded into `staging()` as that of step `version`.

        `scalars`: the state that isn't per element, such as step counts. Raises ConfigError if they are of other
        parameter groups.
        """
        slot = self._slots[self._current]
        slot.scalars = dict(match_scalars(scalars, self.rule.groups))
        slot.version = version

    def on_device(self, version: int) -> ShardSlot:
        """Return a version in the memory of the device that steps it."""
        return self.state(version)

    def committed_slot(self) -> tuple[ShardSlot, torch.Event | None]:
        """Return the committed version on the host, and the event of its arrival; None for that if it has arrived."""
        return self.state(), None

    def await_arrival(self, wait: Wait) -> None:
        """Wait until the host has all bytes of all versions."""

    def prefault(self) -> None:
        """Touch the memory that the next step will fill; no step may be running."""
        touch_pages(self._slots[self._other].raw)

    def free_before(self, version: int) -> None:
        """Free the buffer with the state before step `version`, if that is the newest step."""
        if self.versions == (version, version - 1):
            self._slots[self._other] = ShardSlot(self.rule.schema.kinds, self.num_elements)
            self._views[self._other] = self._views_of(self._slots[self._other])

    @torch.no_grad()
    def step(self, gradient: torch.Tensor, scale: float = 1.0, start: torch.Tensor | None = None) -> ShardSlot:
        """Step the optimizer into the second buffer (slot), and return that; the committed state stays for a rollback.

        Args:
            gradient: the reduced gradient, as float32 or fixed-point sums; it is not changed.
            scale: a factor on the gradient, as for clipping.
            start: weights to start from in place of the committed ones.
        """
        source = self._slots[self._current]
        target = self._slots[self._other]
        if source.version is None:
            raise ValueError("there is no committed version to step from")
        version = source.version + 1
        target.version = None
        views = self._views[self._other]
        optimizer = self._bind_optimizer(views, source.scalars)
        for group, options in zip(optimizer.param_groups, self.rule.options(version), strict=True):
            group.update(options)
        if isinstance(optimizer, StepsShard):
            self._step_shard(optimizer, gradient, scale, start)
        else:
            self._step_in_place(optimizer, gradient, scale, start)
        target.scalars = self._read_scalars(optimizer)
        target.version = version
        return target

    def _step_shard(
        self, optimizer: StepsShard, gradient: torch.Tensor, scale: float, start: torch.Tensor | None
    ) -> None:
        """Step an out-of-place optimizer from the committed buffer into the other one; see `step` for the arguments."""
        source = self._slots[self._current].tensors
        target = self._slots[self._other].tensors
        weights = source[MASTER] if start is None else start
        before = weights, source, gradient
        optimizer.step_shard(before, (target[MASTER], target, None), self.group_ranges, scale)

    def _step_in_place(
        self, optimizer: torch.optim.Optimizer, gradient: torch.Tensor, scale: float, start: torch.Tensor | None
    ) -> None:
        """Copy the committed version to the other slot, and let an ordinary torch optimizer step it there.

        The gradient is multiplied by `scale`; `start`, if given, replaces the weights before the step.
        """
        source = self._working_slots[self._current]
        target = self._working_slots[self._other]
        gradient = as_float(gradient) * scale
        target.raw.copy_(source.raw)
        if start is not None:
            target.tensors[MASTER].copy_(start)
        for parameter, first, last in chain(*self._parameters):
            parameter.grad = gradient[first:last]
        optimizer.step()
        for parameter, *_ in chain(*self._parameters):
            parameter.grad = None
        self._copy_back_replaced(optimizer, self._views[self._other])

    def commit(self) -> None:
        self.select((self.committed or 0) + 1)  # the version that `step` has computed

    def discard(self, version: int) -> None:
        """Drop the uncommitted state of step `version`, as after a step that doesn't count."""
        slot = self._slots[self._other]
        if slot.version == version:
            slot.version = None

    def select(self, version: int) -> None:
        """Make a complete version the committed one, whether newer or older; KeyError if it is not here."""
        self._current = self._slots.index(self.state(version))

    def _bind_optimizer(self, views: Views, scalars: Scalars) -> torch.optim.Optimizer:
        """Return the torch optimizer, with its parameters and state pointing into the slot of `views`.

        It also gets the `scalars`: the state that isn't per element, such as step counts.
        """
        for parameter, tensors in views:
            parameter.data = tensors[MASTER]
        if scalars[FRESH] or self._optimizer is None:
            groups = zip(self._parameters, self._sentinels, strict=True)
            self._optimizer = self.rule.make_optimizer(
                [[*(entry[0] for entry in entries), sentinel] for entries, sentinel in groups]
            )
        if scalars[FRESH]:
            return self._optimizer
        state = self._optimizer.state
        schema = self.rule.schema
        for parameter, tensors in views:
            state[parameter].update((kind, tensor) for kind, tensor in tensors.items() if kind != MASTER)
        for sentinel in self._sentinels:
            for kind, dtype in schema.kinds.items():
                if kind != MASTER:
                    state[sentinel].setdefault(kind, torch.zeros(1, dtype=dtype))
        for index, group in enumerate(self._optimizer.param_groups):  # some scalars are only kept with certain options
            names = {name: f"{index}.group.{name}" for name in schema.group_scalars}
            group.update((name, scalars[key]) for name, key in names.items() if key in scalars)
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
            dtype = self.rule.schema.scalars[name]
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
        scalars: dict[str, float | int | bool | None] = {FRESH: False, **group_marks(self.rule.groups)}
        for index, group in enumerate(optimizer.param_groups):
            state = optimizer.state[self._sentinel_of(group)]
            for name, dtype in self.rule.schema.scalars.items():
                if name in state:
                    scalars[f"{index}.{name}"] = state[name] if dtype is None else state[name].item()
            for name in self.rule.schema.group_scalars:
                if name in group:
                    scalars[f"{index}.group.{name}"] = group[name]
        return scalars


BLOCK = 1 << 20  # weights in one copy to the host
Arrivals = list[tuple[int, torch.Event]]
"""The progress of a copy to the host: each event, with the number of weights that are there after it. After the last
event, all of the state is there."""


class DeviceOptimizer(ShardedOptimizer):
    """A shard that is stepped on a device; the host has a copy of every version, for neighbours, disks and recovery.

    Versions are copied on a separate stream while the next step is computed, beginning with the weights, in blocks.
    Reading a version waits for its copy.
    """

    def __init__(self, rule: UpdateRule, ranges: Sequence[Range], device: torch.device) -> None:
        """Set up the optimizer of a ZeRO shard on `device`, with a stream that copies its state to the host."""
        self.device = device
        self._copy_stream = torch.Stream(device)
        self._arrivals: dict[int, Arrivals] = {}  # by slot
        super().__init__(rule, ranges, allocate=partial(pinned, device=device))

    def _make_working_slots(self) -> list[ShardSlot]:
        """Allocate two buffers on the device for the shard's weights and state, so that a step can be rolled back."""

        def allocate_on_device(size: int, dtype: torch.dtype) -> torch.Tensor:
            return torch.zeros(size, dtype=dtype, device=self.device)

        return [ShardSlot(self.rule.schema.kinds, self.num_elements, allocate_on_device) for _ in range(2)]

    def on_device(self, version: int) -> ShardSlot:
        """Return the shard's state after step `version` on the device; it is copied there if only the host has it."""
        index = self._slots.index(super().state(version))
        on_device = self._working_slots[index]
        on_host = self._slots[index]
        if on_device.version != version:
            on_device.raw.copy_(on_host.raw)
            on_device.version = version
        return on_device

    def state(self, version: int | None = None) -> ShardSlot:
        slot = super().state(version)
        self._await_slot(self._slots.index(slot))
        return slot

    def committed_slot(self) -> tuple[ShardSlot, torch.Event | None]:
        """Return the committed version's host slot at once, and the event that ends its copy, if one is pending."""
        arrivals = self._arrivals.get(self._current)
        return self._slots[self._current], arrivals[-1][1] if arrivals else None

    def device_slot(self, slot: ShardSlot) -> ShardSlot:
        """Return the slot on the device of which this host slot is the copy."""
        return self._working_slots[self._slots.index(slot)]

    def arrival(self, slot: ShardSlot, num_weights: int | None = None) -> torch.Event | None:
        """Return the event after which a host buffer has received this many weights, by default all; None if it has."""
        arrivals = self._arrivals.get(self._slots.index(slot), [])
        wanted = self.num_elements if num_weights is None else num_weights
        return next((event for arrived, event in arrivals if arrived >= wanted), None)

    def await_arrival(self, wait: Wait) -> None:
        for index in list(self._arrivals):
            self._await_slot(index, wait)

    def _await_slot(self, index: int, wait: Wait = torch.Event.synchronize) -> None:
        """Wait until the slot with this index has been copied from the device to the host."""
        if index in self._arrivals:
            wait(self._arrivals[index][-1][1])  # the event of the last block
            del self._arrivals[index]

    def select(self, version: int) -> None:
        """Make a complete version the committed one, without waiting for its copy on the host."""
        self._current = self._slots.index(super().state(version))

    def staging(self) -> ShardSlot:
        """Wait for copies to the host, invalidate all buffers, and return a host buffer to load a state into."""
        for index, on_device in enumerate(self._working_slots):
            self._await_slot(index)
            on_device.version = None
        return super().staging()

    def __del__(self) -> None:
        """Wait for copies to the host, as its memory is freed next."""
        with contextlib.suppress(Exception):  # when a process ends, or a device has failed
            for index in list(self._arrivals):
                self._await_slot(index)

    def prefault(self) -> None:
        """Do nothing: pinned memory is in use from the beginning."""

    def free_before(self, version: int) -> None:
        """Do nothing: a new slot would take pinned and device memory at once."""

    def _step_shard(
        self, optimizer: StepsShard, gradient: torch.Tensor, scale: float, start: torch.Tensor | None
    ) -> None:
        """Step on the device from one slot into the other, and begin to copy the result to the host; see `step`."""
        index, target = self._prepare_step()
        source = self._working_slots[self._current].tensors
        weights = source[MASTER] if start is None else start.to(self.device)
        before = weights, source, gradient.to(self.device, non_blocking=True)
        optimizer.step_shard(before, (target.tensors[MASTER], target.tensors, None), self.group_ranges, scale)
        self._copy_to_host(index)

    def _step_in_place(
        self, optimizer: torch.optim.Optimizer, gradient: torch.Tensor, scale: float, start: torch.Tensor | None
    ) -> None:
        """Step the shard on the device, and start to copy the new state to the host."""
        index, _ = self._prepare_step()
        super()._step_in_place(optimizer, gradient.to(self.device, non_blocking=True), scale, start)
        self._copy_to_host(index)

    def _prepare_step(self) -> tuple[int, ShardSlot]:
        """Make sure that the device has the committed state; return the index and buffer for the next step's state."""
        committed = self.committed
        index = self._other
        assert committed is not None
        self._await_slot(index)
        self.on_device(committed)
        self._working_slots[index].version = None
        return index, self._working_slots[index]

    def _copy_to_host(self, index: int) -> None:
        """Queue the copy of the new version in slot `index` to the host, and record an event after each block.

        The weights come first, so that their readers needn't wait for the optimizer's state; see `arrival`.
        """
        self._working_slots[index].version = (self.committed or 0) + 1
        on_device = self._working_slots[index]
        on_host = self._slots[index]
        arrivals = Arrivals()
        self._copy_stream.wait_stream(torch.accelerator.current_stream())
        size = self.num_elements
        width = on_device.tensors[MASTER].itemsize
        bounds = [*range(0, size, BLOCK), size]
        with self._copy_stream:
            for start, stop in [*pairwise(width * bound for bound in bounds), (width * size, on_device.raw.nbytes)]:
                on_host.raw[start:stop].copy_(on_device.raw[start:stop], non_blocking=True)
                arrived = torch.Event(self.device)
                arrived.record(self._copy_stream)
                arrivals.append((stop // width, arrived))
        on_device.raw.record_stream(self._copy_stream)  # this layout may be dropped before the copy is done
        self._arrivals[index] = arrivals


def make_shard(rule: UpdateRule, ranges: Sequence[Range], device: torch.device) -> ShardedOptimizer:
    """Return the optimizer of this worker's shard: on the device if the optimizer supports that, else on the host."""
    if device == CPU or not _steps_on(rule, device):
        return ShardedOptimizer(rule, ranges)
    return DeviceOptimizer(rule, ranges, device)


def _steps_on(rule: UpdateRule, device: torch.device) -> bool:
    """Return whether an optimizer gives the same bits on a device for any partition of its state.

    Most optimizers are tested for that, once.
    """
    if isinstance(tiny_optimizer(rule.make, rule.groups), StepsShard):
        return True
    if device.type not in rule.works_on:
        try:
            rule.works_on[device.type] = discover(rule.make, rule.groups.options, device) == rule.schema
        except ConfigError:
            rule.works_on[device.type] = False
    return rule.works_on[device.type]
