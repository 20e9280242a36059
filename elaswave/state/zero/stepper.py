"""Lets any elementwise torch optimizer step a flat shard in place, block by block.

Blocks keep an optimizer's temporary tensors small, and on a CPU all its passes and the digests find their elements in
the cache. A snapshot in host memory passes through its holder's device in blocks. Each block gets a new optimizer,
whose parameters are views of it, unless the optimizer has a `step_shard`. Weights that must be whole are stepped
before, by `step_unsharded`, and a block only copies their results.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import product
from typing import Any, NamedTuple, cast

import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.base.device_copies import in_blocks
from elaswave.base.grouping import grouped
from elaswave.base.kernels.loops import to_float
from elaswave.base.ranges import Range, Ranges, count, intersect, join
from elaswave.base.tensor_blocks import Scalars, ShardSlot
from elaswave.communicator.spans import blocks
from elaswave.errors import NotElastic
from elaswave.state.numerics.digests import digest_of_all
from elaswave.state.zero.schema import FRESH, MASTER, Options, UpdateRule, Whole, eagerly, group_marks, trial_shape
from elaswave.state.zero.skipping import lagging_in, lagging_scalars

Tensors = Mapping[str, torch.Tensor]  # flat, by kind
Views = Mapping[nn.Parameter, Tensors]  # every parameter with its part of every tensor; a sentinel has none
Look = Callable[[Sequence[Range], Tensors], object]  # gets the global ranges of a block, and its tensors
Runs = Sequence[torch.Tensor]  # for each parameter group (s, 2) int64: where its parts of a block begin and end

HOST_BLOCK = 1 << 19  # elements that are stepped at a time
SINGLE_PASS_FACTOR = 4  # blocks for a `step_shard` are larger: their Python calls cost more than the cache saves
DEVICE_BLOCK = 1 << 24
OWN_SHARD_FACTOR = 2  # a device would wait for the launches of smaller blocks; no activations need its memory then
TRIAL_ELEMENTS = 4096  # of each parameter group
TRIAL_STEPS = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """All that is needed to make a `version` of a shard from the one before; that of a skipped step has no rows.

    Attributes:
        rows: the reduced gradient, as float32 or fixed-point sums; then the weights to start from, if these aren't
            those of the version before. They are not changed. Where a weight was stepped whole, they have its results:
            the first kind of state, the new values, and further kinds of state.
        has_start: false if a second row only has such results.
        scale: a factor on the gradient, as for clipping.
        skipped: the global range of each weight of the model that has no gradient, and so keeps its state.
        scalars: state that is not the optimizer's, to be stored with the version.
    """

    version: int
    rows: Sequence[torch.Tensor]
    has_start: bool = True
    scale: float = 1.0
    skipped: Sequence[Range] = ()
    scalars: Scalars = field(default_factory=dict)


class Cohort(NamedTuple):
    """Weights that are stepped together, as their scalar state, such as the step count, is equal within each group."""

    ranges: Ranges
    scalars: Scalars
    lagging: Sequence[Range] = ()  # its weights, unless it is the cohort of all that don't lag


class Stepper:
    """Steps states of the elements `ranges`, computing on `device`."""

    def __init__(
        self, rule: UpdateRule, ranges: Sequence[Range], device: torch.device = CPU, *, is_snapshot: bool = False
    ) -> None:
        self._rule = rule
        self._device = device
        host_block = HOST_BLOCK * SINGLE_PASS_FACTOR if rule.steps_shards else HOST_BLOCK
        device_block = DEVICE_BLOCK if is_snapshot else DEVICE_BLOCK * OWN_SHARD_FACTOR
        self._block_size = host_block if device == CPU else device_block
        # An empty shard has a block, too, as it keeps the optimizer's scalars.
        self._blocks = [join(block) for (block,) in blocks([ranges], self._block_size)] or [()]
        self._runs_by_block = lru_cache(maxsize=1)(self._find_runs)

    def apply(self, slot: ShardSlot, update: Update, looks: tuple[Look, Look] | None = None) -> None:
        """Overwrite a state with its next version; `looks` see each block before and after its step.

        With a device, the state is complete when the present stream has done its work. An error leaves no version.
        """
        for lack in self.apply_by_blocks(slot, update, looks):
            if lack is not None:
                raise lack

    @torch.no_grad()
    def apply_by_blocks(
        self, slot: ShardSlot, update: Update, looks: tuple[Look, Look] | None = None
    ) -> Iterator[torch.OutOfMemoryError | None]:
        """Do what `apply` does, and pause between two blocks; the state has no version until the last one.

        If the device has no room for a block of a state on the host, this yields the error, and then tries it again.
        """
        assert slot.version == update.version - 1
        if not update.rows:
            self._skip(slot, update, looks or ())
            return
        slot.version = None
        rule = self._rule
        options = rule.options(update.version)
        cohorts, lagging = self.cohorts(slot.scalars, update.skipped)
        runs_by_cohort = [self._runs_by_block(cohorts[0].ranges), *(self._find_runs(c.ranges) for c in cohorts[1:])]
        stepped: dict[int, Scalars] = {}  # the new scalars of each cohort, which are the same in every block
        is_copied = slot.raw.is_cpu and self._device != CPU

        def step(number: int, ranges: Ranges) -> None:
            place = slice(number * self._block_size, number * self._block_size + count(ranges))
            stored = {kind: tensor[place] for kind, tensor in slot.tensors.items()}
            tensors = {kind: self._on_device(tensor) for kind, tensor in stored.items()}
            gradient, *start = (self._on_device(row[place]) for row in update.rows)
            if looks:
                looks[0](ranges, tensors)
            if start and update.has_start:
                tensors[MASTER].copy_(start[0])
            for index, (cohort, runs) in enumerate(zip(cohorts, runs_by_cohort, strict=True)):
                left = runs[number]
                if rule.wholes:
                    left = _copy_results(rule, tensors, start and [start[0], gradient, *start[1:]], left)
                if index not in stepped:
                    stepped[index] = step_block(rule, tensors, gradient, update.scale, left, options, cohort)
                elif any(map(len, left)):
                    step_block(rule, tensors, gradient, update.scale, left, options, cohort, finds_scalars=False)
            if looks:
                looks[1](ranges, tensors)
            if is_copied:
                for kind, tensor in stored.items():
                    _queue_copy(tensor, tensors[kind])

        for number, ranges in enumerate(self._blocks):
            if number:
                yield None
            while True:
                try:
                    step(number, ranges)
                    break
                except torch.OutOfMemoryError as error:
                    if looks or not is_copied:
                        raise
                    yield error.with_traceback(None)  # whose frames have the block's memory
        for index, cohort in enumerate(cohorts):
            lagging |= {weight: self._state_of(weight, stepped[index]) for weight in cohort.lagging}
        still_lagging = {
            weight: state for weight, state in sorted(lagging.items()) if state != self._state_of(weight, stepped[0])
        }
        slot.scalars = {**stepped[0], **lagging_scalars(still_lagging), **update.scalars}
        slot.version = update.version

    def _skip(self, slot: ShardSlot, update: Update, looks: Sequence[Look]) -> None:
        """Make a state its own next version, with the scalars of an update that has no rows."""
        for (number, ranges), look in product(enumerate(self._blocks), looks):
            first = number * self._block_size
            look(ranges, {kind: tensor[first : first + count(ranges)] for kind, tensor in slot.tensors.items()})
        slot.scalars = {**slot.scalars, **update.scalars}
        slot.version = update.version

    def _on_device(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a flat tensor on the device that computes; the host doesn't wait for a copy."""
        if tensor.device.type == self._device.type:
            return tensor
        return _queue_copy(torch.empty_like(tensor, device=self._device), tensor)

    def cohorts(self, scalars: Scalars, skipped: Sequence[Range]) -> tuple[list[Cohort], dict[Range, Scalars]]:
        """Return the cohorts of a step, and the state before it of each weight that lags or is skipped.

        The first cohort has the weights that don't lag (see `skipping`); usually there is no other.
        """
        unchanged = {weight for weight in skipped if self._group_of(weight) is not None}
        lagging: dict[Range, Scalars] = {weight: self._state_of(weight, scalars) for weight in unchanged}
        lagging |= lagging_in(scalars)
        bounds = [0, *(bound for weight in join(sorted(lagging)) for bound in weight), sys.maxsize]
        cohorts = [Cohort(join(zip(bounds[::2], bounds[1::2], strict=True)), scalars)]
        by_state = grouped(
            ((self._group_of(weight), tuple(sorted(state.items()))), weight)
            for weight, state in sorted(lagging.items())
            if weight not in unchanged
        )
        for (group, state), weights in by_state.items():
            as_of_group = {name if name == FRESH else f"{group}.{name}": value for name, value in state}
            cohorts.append(Cohort(join(weights), {**scalars, **as_of_group}, weights))
        return cohorts, lagging

    def _group_of(self, weight: Range) -> int | None:
        """Return the number of a weight's group in the optimizer; None if it is in no group, or is empty."""
        return self._rule.optimizer_groups.get(self._rule.groups.number_of(weight))

    def _state_of(self, weight: Range, scalars: Scalars) -> Scalars:
        """Return the scalar state that a weight has if it doesn't lag, with whether it has any state yet."""
        names = {name: f"{self._group_of(weight)}.{name}" for name in self._rule.schema.scalars}
        return {FRESH: scalars[FRESH]} | {name: scalars[key] for name, key in names.items() if key in scalars}

    def _find_runs(self, stepped: Ranges) -> list[Runs]:
        """Return for each block its parts that are in some ascending global ranges."""
        spans_by_group = [intersect(spans, stepped) for spans in self._rule.groups.spans]
        return [
            [torch.tensor(runs_in_shard(block, spans), dtype=torch.int64).view(-1, 2) for spans in spans_by_group]
            for block in self._blocks
        ]


def _copy_results(rule: UpdateRule, tensors: Tensors, results: Sequence[torch.Tensor], runs: Runs) -> Runs:
    """Copy the results of weights that were stepped whole into a block, and return the runs that are left to step."""
    for number in rule.groups.whole:
        for kind, row in zip(rule.group_schemas[number].stored_as.values(), results, strict=False):
            for first, last in runs[number].tolist():
                tensors[kind][first:last] = row[first:last]
    return [of_group[:0] if number in rule.groups.whole else of_group for number, of_group in enumerate(runs)]


def _queue_copy(target: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
    for target_block, source_block in in_blocks(target, source):
        target_block.copy_(source_block, non_blocking=True)
    return target


def runs_in_shard(ranges: Sequence[Range], spans: Sequence[Range]) -> Ranges:
    """Return the local (first, last) parts of a shard that are inside some global spans.

    The shard is given by its ascending global `ranges`.
    """
    local_runs: list[Range] = []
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


def step_block(
    rule: UpdateRule,
    tensors: Tensors,
    gradient: torch.Tensor,
    scale: float,
    runs: Runs,
    options: Options,
    cohort: Cohort,
    *,
    finds_scalars: bool = True,
) -> Scalars:
    """Step a cohort's `runs` of one block, and return the scalars after the step if it `finds_scalars`."""
    if rule.steps_shards:
        optimizer = rule.shard_optimizer
        optimizer.state.clear()
        views: dict[nn.Parameter, Tensors] = {
            sentinel: {} for group in optimizer.param_groups for sentinel in group["params"]
        }
    else:
        optimizer, views = _optimizer_of_block(rule, tensors, as_float(gradient) * scale, runs, finds_scalars)
    _bind(optimizer, rule, views, cohort.scalars, options)
    if rule.steps_shards:
        cast(Any, optimizer).step_shard((tensors[MASTER], tensors, gradient), runs, scale)
    else:
        optimizer.step()
        _copy_back_replaced(optimizer, views)
    return _read_scalars(optimizer, rule, views) if finds_scalars else {}


def step_unsharded(
    rule: UpdateRule, whole: Whole, tensors: Tensors, gradient: torch.Tensor, options: Options, scalars: Scalars
) -> None:
    """Step one weight, whose values and state are `tensors` in its shape.

    Raises NotElastic if the optimizer keeps state for it that the trials on small weights haven't shown.
    """
    parameter = nn.Parameter(tensors[MASTER])
    parameter.grad = gradient
    vars(parameter).update(whole.attributes)
    optimizer = rule.make_optimizer([[parameter] * (number == whole.group) for number in range(len(rule.groups.spans))])
    _bind(optimizer, rule, {parameter: tensors}, scalars, options)
    with eagerly():
        optimizer.step()
    schema = rule.group_schemas[whole.group]
    shapes = dict.fromkeys(schema.scalars, ()) | dict.fromkeys(schema.kinds, whole.shape)
    for name, value in optimizer.state[parameter].items():
        if getattr(value, "shape", ()) != shapes.get(name):
            why = f"cannot be sharded: for {whole.name}, it keeps other state {name!r} than for small weights"
            raise NotElastic("optimizer", schema.optimizer, why, "keep the same state per element for all of a group")
    _copy_back_replaced(optimizer, {parameter: tensors})


def _optimizer_of_block(
    rule: UpdateRule, tensors: Tensors, gradient: torch.Tensor, runs: Runs, finds_scalars: bool
) -> tuple[torch.optim.Optimizer, dict[nn.Parameter, Tensors]]:
    """Make an optimizer whose parameters are the `runs` of a block, and return it with their views of the state."""
    views: dict[nn.Parameter, Tensors] = {}
    groups = list[list[nn.Parameter]]()
    for number, runs_of_group in enumerate(runs):
        groups.append([])
        stored_as = rule.group_schemas[number].stored_as if rule.group_schemas else None
        state = {name: tensors[kind] for name, kind in stored_as.items()} if stored_as else tensors
        for first, last in runs_of_group.tolist():
            parameter = nn.Parameter(tensors[MASTER][first:last])
            parameter.grad = gradient[first:last]
            views[parameter] = {name: tensor[first:last] for name, tensor in state.items()}
            groups[-1].append(parameter)
        if number in rule.groups.whole and not finds_scalars:
            continue  # such a step is slow, and may borrow a parameter of the script
        # One dummy element for each group keeps the group's scalars, even if the block has no part of the group.
        sentinel = nn.Parameter(torch.zeros(rule.groups.dummy_shapes[number], dtype=torch.float32))
        sentinel.grad = torch.zeros_like(sentinel)
        views[sentinel] = {}
        groups[-1].append(sentinel)
    return rule.make_optimizer(groups), views


def _bind(optimizer: torch.optim.Optimizer, rule: UpdateRule, views: Views, scalars: Scalars, options: Options) -> None:
    """Give an empty optimizer its state (the `views`, and the `scalars`, such as step counts) and a step's options."""
    for index, (group, group_options) in enumerate(zip(optimizer.param_groups, options, strict=True)):
        schema = rule.schemas_by_index.get(index, rule.schema)  # some scalars are only kept with certain options
        names = {name: f"{index}.group.{name}" for name in schema.group_scalars}
        group.update((name, scalars[key]) for name, key in names.items() if key in scalars)
        group.update(group_options)
        for parameter in () if scalars[FRESH] else group["params"]:
            state = optimizer.state[parameter]
            for kind, dtype in schema.kinds.items():
                if kind != MASTER:
                    state[kind] = (
                        views[parameter][kind] if views[parameter] else torch.zeros_like(parameter, dtype=dtype)
                    )
            for name, dtype in schema.scalars.items():
                if (key := f"{index}.{name}") in scalars:
                    state[name] = scalars[key] if dtype is None else torch.tensor(scalars[key], dtype=dtype)


def _copy_back_replaced(optimizer: torch.optim.Optimizer, views: Views) -> None:
    """Copy state that the optimizer has made or replaced, instead of changing it in place, back into the block."""
    for parameter, tensors in views.items():
        for kind, tensor in tensors.items():
            present = parameter if kind == MASTER else optimizer.state[parameter].get(kind)
            if present is not None and present.data_ptr() != tensor.data_ptr():
                tensor.copy_(present)


def _read_scalars(optimizer: torch.optim.Optimizer, rule: UpdateRule, views: Views) -> Scalars:
    """Return the optimizer's state that isn't per element; names begin with the number of their parameter group."""
    scalars: dict[str, float | int | bool | None] = {FRESH: False, **group_marks(rule.groups)}
    for index, group in enumerate(optimizer.param_groups):
        state = optimizer.state[next(parameter for parameter in reversed(group["params"]) if not views[parameter])]
        for name, dtype in rule.schemas_by_index.get(index, rule.schema).scalars.items():
            if name in state:
                scalars[f"{index}.{name}"] = state[name] if dtype is None else state[name].item()
        scalars |= {f"{index}.group.{name}": group[name] for name in rule.schema.group_scalars if name in group}
    return scalars


def trial_digest(rule: UpdateRule, device: torch.device) -> int:
    """Return the digest of a few steps on made-up numbers; it differs between machines that round differently."""
    firsts = [spans[0] for spans in rule.groups.spans if spans]
    ranges = sorted((start, min(stop, start + TRIAL_ELEMENTS)) for start, stop in firsts)
    slot = ShardSlot(rule.schema.kinds, count(ranges))
    slot.version = 0
    slot.scalars = {FRESH: True}
    # Integers, as random floats differ between machines by themselves.
    generator = torch.Generator().manual_seed(0)
    numbers = torch.randint(-(1 << 23), 1 << 23, (1 + TRIAL_STEPS, count(ranges)), generator=generator)
    numbers = numbers.float() * 2.0**-23
    slot.tensors[MASTER].copy_(numbers[0])
    # A schedule may begin with a rate of 0, which would hide the rounding.
    options = tuple({"lr": 0.01} for _ in {*rule.optimizer_groups.values()})
    stepper = Stepper(replace(rule, options=lambda step: options), ranges, device)
    for version in range(1, 1 + TRIAL_STEPS):
        stepper.apply(slot, Update(version=version, rows=[numbers[version]]))
        if device != CPU:
            torch.accelerator.synchronize(device)
    results = dict(slot.tensors)
    for group, dims in rule.groups.whole.items():
        whole = Whole("a trial", trial_shape(dims), (), group, {})
        gradient, values = (torch.randint(-99, 99, (2, *whole.shape), generator=generator) / 128).to(device)
        kinds = rule.group_schemas[group].kinds
        tensors = {name: torch.zeros_like(values, dtype=dtype) for name, dtype in kinds.items()} | {MASTER: values}
        step_unsharded(rule, whole, tensors, gradient, options, {FRESH: True})
        results[str(group)] = values
    return digest_of_all(results)
