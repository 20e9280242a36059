"""Decide by measured peaks whether a plan fits the workers' devices, and look for one that does (pure).

A worker's peak is what it holds all the time, and the larger of what its passes and its update add. The passes follow
from the measured bytes of each layer, and the update from the sizes of shards and buckets. What a worker has measured
beyond that is taken from its `Room`. A recovery adds nothing, as it frees a device's old layers and shard first.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from typing import NamedTuple

from elaswave.config import Config
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.planner.memory import FLOAT_BYTES
from elaswave.engines.pipeline.planner.pipeline_resharding import MemoryLimit, memory_limit_of, places_of
from elaswave.engines.pipeline.planner.plan import Plan, by_team
from elaswave.engines.pipeline.planner.timetable import Op, make_timetable
from elaswave.errors import ConfigError

TRIES_MAX = 24  # of other cuts


class LayerPeaks(NamedTuple):
    """The most bytes that a layer was seen to take on a device for one micro-batch, beside its trained weights."""

    buffers: int = 0  # they include frozen weights
    saved: int = 0  # from the forward pass to the backward pass
    kept: int = 0  # from there until its weights' gradients are summed
    scratch: int = 0  # only while it computes

    def merged(self, other: Iterable[int]) -> LayerPeaks:
        return LayerPeaks(*map(max, self, other, strict=True))


class Room(NamedTuple):
    """The bytes of a worker's device that a plan may fill in the passes, and in the update."""

    passes: int
    update: int

    def at_most(self, other: Iterable[int]) -> Room:
        return Room(*map(min, self, other, strict=True))


class Need(NamedTuple):
    """The bytes that a worker holds on its device all the time, and those that its passes and its update add."""

    resident: int
    passes: int
    update: int

    def excess(self, room: Room) -> int:
        """Return by how many bytes this need exceeds the available memory; negative if it fits."""
        return self.resident + max(self.passes - room.passes, self.update - room.update)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceSizes:
    """What a model takes on a device in any plan. The bytes are those of one element."""

    layers: tuple[LayerPeaks, ...]
    weight_bytes: int
    sum_bytes: int
    state_bytes: int  # 0 if shards are stepped on the host
    whole_rows: int = 0  # float32 values that an update with whole weights has beside the gradient
    gathers_there: bool = False  # new weights are gathered on the device, as by NCCL


def needs_of(config: Config, profile: Profile, sizes: DeviceSizes, plan: Plan) -> list[Need]:
    """Return what each member of a plan needs on its device."""
    layout = plan.shard_layout(profile.unit_elements, config.parallelism.zero_layout)
    held, shared = Counter[int](), Counter[int]()
    for bucket in plan.buckets:
        elements = dict.fromkeys(bucket.members, sum(profile.unit_elements[unit] for unit in bucket.units))
        held.update(elements)
        shared.update(elements if len(bucket.members) > 1 else ())
    passes = _passes_by_member(config, profile, sizes.layers, plan)
    needs = []
    for member, layers in enumerate(plan.layers):
        shard = layout.size(member)
        resident = held[member] * (sizes.weight_bytes + sizes.sum_bytes) + shard * sizes.state_bytes
        resident += sum(sizes.layers[layer].buffers for layer in layers)
        num_buffers = sizes.whole_rows + bool(shared[member])  # without a replica, the sums are the gradient
        stepping = shard * num_buffers * FLOAT_BYTES * bool(sizes.state_bytes)
        gathering = shared[member] * sizes.gathers_there + shard * (sizes.weight_bytes < FLOAT_BYTES)
        update = max(stepping, gathering * sizes.weight_bytes)
        needs.append(Need(resident, passes.get(member - plan.rank_in_group(member), 0), update))
    return needs


def _passes_by_member(config: Config, profile: Profile, layers: Sequence[LayerPeaks], plan: Plan) -> dict[int, int]:
    """Return the peak of the passes of each group's first member. Of equal teams, only one is simulated."""
    parallel = config.parallelism
    by_shape = dict[object, list[int]]()
    peaks = dict[int, int]()
    all_tasks = by_team(plan.tasks, len(plan.teams), plan.team_of())
    for stages, tasks in zip(plan.stages_by_team(), all_tasks, strict=True):
        members = [member for stage in stages for member in stage]
        shape = len(tasks), *((plan.layers[member], plan.speeds and plan.speeds[member]) for member in members)
        if shape not in by_shape:
            arguments = profile.costs, parallel.schedule, len(plan.layers), parallel.virtual_stages, plan.speeds
            ops = make_timetable(tasks, stages, *arguments).ops
            by_shape[shape] = [peak_of_passes(layers, ops[member]) for member in members]
        peaks.update(zip(members, by_shape[shape], strict=True))
    return peaks


def peak_of_passes(layers: Sequence[LayerPeaks], ops: Sequence[Op]) -> int:
    """Replay a worker's operations, and return the peak bytes of their activations and scratch memory."""

    @cache
    def effect(kind: str, start: int, stop: int) -> tuple[int, int]:
        """Return by how much an operation raises the memory at its peak, and by how much it changes it."""
        most = now = 0
        for layer in layers[start:stop] if kind == "F" else reversed(layers[start:stop]):
            kept = layer.kept if start else min(layer.kept, layer.saved)  # a first stage postpones no product
            change = {"F": layer.saved, "I": kept - layer.saved, "W": -kept}[kind]
            most = max(most, now + max(change, 0) + layer.scratch * (kind != "W"))
            now += change
        return most, now

    peak = now = 0
    for op in ops:
        most, change = effect(op.kind, op.start, op.stop)
        peak = max(peak, now + most)
        now += change
    return peak


class Fit(NamedTuple):
    """A plan, what its members need, and the bytes that they lack; those that lack none are left out there."""

    plan: Plan
    needs: Sequence[Need]
    excesses: Mapping[int, int]


def fit_of(config: Config, profile: Profile, sizes: DeviceSizes, rooms: Mapping[str, Room], plan: Plan) -> Fit:
    """Compare what a plan needs with the `rooms` by worker id; a member without an entry has no limit."""
    needs = needs_of(config, profile, sizes, plan)
    limited = (member for member, worker_id in enumerate(plan.worker_ids) if worker_id in rooms and plan.layers[member])
    excesses = {member: needs[member].excess(rooms[plan.worker_ids[member]]) for member in limited}
    return Fit(plan, needs, {member: excess for member, excess in excesses.items() if excess > 0})


def best_fit(
    config: Config,
    profile: Profile,
    sizes: DeviceSizes,
    rooms: Mapping[str, Room],
    fastest: Plan,
    plan_within: Callable[[MemoryLimit], Plan],
) -> Fit:
    """Return the `fastest` plan if it fits, or else one with other cuts that does, or else the closest one.

    Each try limits the stages that were too full in the one before.
    """
    tried = [fit := fit_of(config, profile, sizes, rooms, fastest)]
    of_user = memory_limit_of(profile, config.planner.layers_gib)
    limit = MemoryLimit(layer_bytes=_layer_bytes(profile, sizes))
    with suppress(ConfigError):  # no cut is within the limits
        for _ in range(TRIES_MAX):
            if not fit.excesses:
                break
            limit = _tightened(limit, fit)
            fit = fit_of(config, profile, sizes, rooms, plan_within(limit))
            if of_user.holds(fit.plan.layers):
                tried.append(fit)
    return min(tried, key=lambda fit: max(fit.excesses.values(), default=0))


def _layer_bytes(profile: Profile, sizes: DeviceSizes) -> tuple[int, ...]:
    """Return each layer's bytes of weights, sums, buffers and activations, as a rough measure for cutting."""
    layer_bytes = [layer.buffers + layer.saved for layer in sizes.layers]
    for unit, users in enumerate(profile.users):
        is_at_first_position = not profile.weight_shards or profile.weight_shards[unit][1] == 0
        for layer in users if is_at_first_position else ():
            layer_bytes[layer] += profile.unit_elements[unit] * (sizes.weight_bytes + sizes.sum_bytes)
    return tuple(layer_bytes)


def _tightened(limit: MemoryLimit, fit: Fit) -> MemoryLimit:
    """Return the limits with that of each overfull stage lowered by the share of memory that it lacks.

    A part of each need is fixed, so that rules out no stage that would fit.
    """
    plan = fit.plan
    stage_limits = dict(limit.stage_limits)
    for stages in plan.stages_by_team():
        for firsts, place in zip(stages, places_of([*map(len, stages)]), strict=True):
            for member in (mate for first in firsts for mate in plan.group_of(first) if mate in fit.excesses):
                load = limit.load(plan.layers[member])
                lacking = fit.excesses[member] / max(1, fit.needs[member].excess(Room(0, 0)))
                stage_limits[place] = min(stage_limits.get(place, load), load - max(1, int(load * lacking)))
    return replace(limit, stage_limits=frozendict(stage_limits))
