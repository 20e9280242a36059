"""The plan of a view: which member computes what, has which layers, and sums gradients with which others."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise

import numpy as np

from elaswave.base.grouping import grouped
from elaswave.config import ZeroLayout
from elaswave.core.profile import Profile
from elaswave.errors import ConfigError
from elaswave.state.zero import interleaved_layout, snapshot_ring

BYTES_PER_PARAMETER = 16  # on each worker that holds its layer: two versions of the weight, and the gradient sum


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryLimit:
    """Memory that layers need, and the limit per worker; shared weights count for every layer that uses them."""

    layer_bytes: tuple[int, ...] = ()
    limit_bytes: float = math.inf

    def holds(self, layers_by_stage: Iterable[Sequence[int]]) -> bool:
        """Return whether the layers of every stage fit within the limit."""
        return not self.layer_bytes or all(
            sum(self.layer_bytes[layer] for layer in layers) <= self.limit_bytes for layers in layers_by_stage
        )


NO_MEMORY_LIMIT = MemoryLimit()


def memory_limit_of(profile: Profile, limit_gib: float) -> MemoryLimit:
    """Return the memory limit for workers that have `limit_gib` for their layers; 0 means no limit."""
    if not limit_gib:
        return NO_MEMORY_LIMIT
    sizes = [0] * profile.num_layers
    for elements, users in zip(profile.unit_elements, profile.users, strict=True):
        for layer in users:
            sizes[layer] += elements * BYTES_PER_PARAMETER
    return MemoryLimit(layer_bytes=tuple(sizes), limit_bytes=limit_gib * 2**30)


def layers_gib_of(memory_bytes: int, bytes_each: int) -> float:
    """Return the `planner.layers_gib` that would fill a device, or 0 if the device's size is unknown.

    That setting counts `BYTES_PER_PARAMETER` for each parameter, which really needs `bytes_each` on the device.
    """
    return memory_bytes / bytes_each * BYTES_PER_PARAMETER / 2**30


FORWARD, INPUT, WEIGHTS = range(3)  # passes through a layer: forward, backward for its inputs, backward for its weights
PASSES = 3  # number of passes; each is assumed to cost the same


@dataclass(frozen=True, slots=True, kw_only=True)
class Leg:
    """A run of layers that one worker computes for a micro-batch."""

    member: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """A micro-batch to be computed in an attempt."""

    micro_batch: int
    legs: tuple[Leg, ...]  # in order of layers, together exactly [0, L); adjacent legs have different members
    missing: tuple[tuple[int, int], ...]  # ascending ranges (start, stop) of the layers whose gradient is needed


@dataclass(frozen=True, slots=True, kw_only=True)
class Bucket:
    """Units that the same members hold: one flat buffer, reduced and gathered at once."""

    units: tuple[int, ...]
    members: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The work and the layers of each member of one view, until the next view."""

    epoch: int
    worker_ids: tuple[str, ...]  # in order of rank; a member's index here identifies it in the plan
    domains: tuple[str, ...]
    stages: tuple[tuple[int, ...], ...]  # members of each, ascending; () for a stage without members
    teams: tuple[tuple[int, ...], ...]  # members of each; a team computes all legs of its micro-batches
    layers: tuple[tuple[int, ...], ...]  # per member, ascending: all that its stage of its team computes
    buckets: tuple[Bucket, ...]  # every unit is in exactly one
    tasks: tuple[Task, ...]  # of a whole step, by id of micro-batch
    reason: str
    message: float = 0.0  # duration of one between two members, in units of the costs
    speeds: tuple[float, ...] = ()  # of the members, for which operations are ordered; () if all are equal

    @property
    def micro_batches(self) -> tuple[tuple[int, ...], ...]:
        return micro_batches(self.tasks, len(self.worker_ids))

    def stages_by_team(self) -> tuple[tuple[tuple[int, ...], ...], ...]:
        """Return the members of each stage of each team, indexed as [team][stage]."""
        team_of = self.team_of()
        members_by_team: list[list[list[int]]] = [[[] for _ in self.stages] for _ in self.teams]
        for stage, members in enumerate(self.stages):
            for member in members:
                members_by_team[team_of[member]][stage].append(member)
        return tuple(tuple(map(tuple, stages)) for stages in members_by_team)

    def team_of(self) -> dict[int, int]:
        return {member: team for team, members in enumerate(self.teams) for member in members}

    def stage_of(self) -> dict[int, int]:
        return {member: stage for stage, members in enumerate(self.stages) for member in members}

    def shard_layout(self, unit_elements: Sequence[int], kind: ZeroLayout) -> interleaved_layout.Layout:
        """Cut the optimizer's state into a shard for each member."""
        buckets = [(bucket.units, bucket.members) for bucket in self.buckets]
        return interleaved_layout.cut(unit_elements, len(self.worker_ids), kind, buckets=buckets)

    def holders(self, copies: int) -> tuple[tuple[int, ...], ...]:
        """Choose for each member's shard the members that keep its snapshots."""
        stage_of = self.stage_of()
        return snapshot_ring.holders(
            self.domains, copies, [stage_of.get(member, 0) for member in range(len(self.worker_ids))]
        )

    @property
    def has_transfers(self) -> bool:
        """Whether some micro-batch is computed by more than one worker, so that activations are sent."""
        return any(len(task.legs) > 1 for task in self.tasks)

    def routes(self) -> set[tuple[int, int]]:
        """Return the pairs of members of which the first sends activations to the second."""
        return {(leg.member, next_leg.member) for task in self.tasks for leg, next_leg in pairwise(task.legs)}

    def index_of(self, worker_id: str) -> int:
        return self.worker_ids.index(worker_id)


def by_team(tasks: Sequence[Task], teams: int, team_of: Mapping[int, int]) -> list[list[Task]]:
    """Group tasks by the team that computes them; `teams` is their number, and `team_of` has each member's team."""
    tasks_by_team: list[list[Task]] = [[] for _ in range(teams)]
    for task in tasks:
        tasks_by_team[team_of[task.legs[0].member]].append(task)
    return tasks_by_team


EMPTY_PLAN = Plan(
    epoch=0, worker_ids=(), domains=(), stages=(), teams=(), layers=(), buckets=(), tasks=(), reason="no members"
)
"""The plan before the first view."""


def micro_batches(tasks: tuple[Task, ...], num_members: int) -> tuple[tuple[int, ...], ...]:
    """Return, per member, the ids of the micro-batches of which it computes any leg, in the order of `tasks`."""
    ids: list[list[int]] = [[] for _ in range(num_members)]
    for task in tasks:
        for member in sorted({leg.member for leg in task.legs}):
            ids[member].append(task.micro_batch)
    return tuple(map(tuple, ids))


def buckets(profile: Profile, layers: Sequence[tuple[int, ...]]) -> tuple[Bucket, ...]:
    """Group the units of weights by the members that hold them, so that each group is reduced as one buffer.

    `layers` has each member's layers. Buckets are in order of their first unit.
    """
    members_by_layers = grouped((member_layers, member) for member, member_layers in enumerate(layers))
    holders: list[set[int]] = [set() for _ in range(profile.num_layers)]
    for group, member_layers in enumerate(members_by_layers):
        for layer in member_layers:
            holders[layer].add(group)
    units_by_holders = grouped(
        (tuple(sorted(set().union(*(holders[layer] for layer in users)))), unit)
        for unit, users in enumerate(profile.users)
    )
    members = list(members_by_layers.values())
    return tuple(
        Bucket(
            units=tuple(bucket_units),
            members=tuple(sorted(member for group in holder_groups for member in members[group])),
        )
        for holder_groups, bucket_units in units_by_holders.items()
    )


# Cuts are P + 1 bounds for P stages: stage p computes layers [cuts[p], cuts[p + 1]).


def cut(
    costs: Sequence[float],
    capacities: Sequence[float],
    *,
    memory: Sequence[float] = (),
    limit: float = math.inf,
    delays: Sequence[float] = (),
) -> tuple[int, ...]:
    """Return the bounds of contiguous stages that minimise the maximum of delay + cost / capacity; exact, O(P L^2).

    Of equally good cuts, the one with the leftmost last bound is taken, then the leftmost bound before it, and so on. A
    stage without capacity gets no layer. `limit` is how much of `memory`, the bytes of each layer, a stage may have;
    `delays` has, per layer, that of a stage which begins with it.
    """
    _check_costs_and_capacities(costs, capacities)
    num_layers = len(costs)
    memory = memory or [0] * num_layers
    bounds = np.arange(num_layers + 1)
    cost_below = np.array(prefix_sums(costs))
    memory_below = np.array(prefix_sums(memory))
    may_be_empty = num_layers < sum(capacity > 0 for capacity in capacities)
    width = bounds[:, None] - bounds  # [stop, start], so that the search for a start runs along rows
    cost = cost_below[:, None] - cost_below
    size = memory_below[:, None] - memory_below
    load = np.where((width >= (0 if may_be_empty else 1)) & (size <= limit), cost, np.inf)
    delay = np.zeros(len(bounds))
    delay[: len(delays)] = delays
    # Dynamic programming: `best_maximum[b]` is the best result for the first b layers on the stages so far.
    best_maximum = np.where(bounds == 0, 0.0, np.inf)
    maximum = np.empty_like(cost)
    starts_by_stage: list[np.ndarray] = []
    for capacity in capacities:
        if capacity > 0:
            np.divide(load, capacity, out=maximum)
            maximum += delay
            np.maximum(maximum, best_maximum, out=maximum)
            starts_by_stage.append(maximum.argmin(axis=1))
            best_maximum = maximum[bounds, starts_by_stage[-1]]
        else:
            starts_by_stage.append(bounds)
    if not np.isfinite(best_maximum[-1]):
        why = f"the layers of {sum(memory):.0f} bytes fit in no cut; use more stages or bounds"
        if max(memory) > limit:
            why = f"layer {memory.index(max(memory))} of {max(memory):.0f} bytes fits in no stage"
        raise ConfigError("limit", limit, why)
    cuts = [num_layers]
    for starts in reversed(starts_by_stage):
        cuts.append(int(starts[cuts[-1]]))
    return tuple(reversed(cuts))


def fluid_cuts(
    costs: Sequence[float], capacities: Sequence[float], num_micro_batches: int
) -> tuple[tuple[int, ...], ...]:
    """Cut the layers into stages differently for each micro-batch, to balance stages by fractions of a layer.

    The mean of the cuts is the ideal fractional cut, within 1 / micro-batches. Each bound is the floor or the ceiling
    of its ideal. The micro-batches that get the ceiling are spread evenly (bit reversal), and are the same for all
    bounds as far as possible, so that bounds within one layer never cross.
    """
    low, num_high = fractions(costs, capacities, num_micro_batches)
    cut_by_level: dict[int, tuple[int, ...]] = {}  # a cut depends only on how many thresholds its rank has reached
    thresholds = sorted(set(num_high.tolist()))
    cuts = []
    for rank in _bit_reversed(num_micro_batches):
        level = bisect_right(thresholds, rank)
        if level not in cut_by_level:
            cut_by_level[level] = tuple((low + (rank < num_high)).tolist())
        cuts.append(cut_by_level[level])
    return tuple(cuts)


@lru_cache(maxsize=64)
def _bit_reversed(count: int) -> tuple[int, ...]:
    """Return the position of each number below `count` when they are sorted by their reversed binary digits."""
    digits = max(count - 1, 1).bit_length()
    return tuple(sorted_positions([int(f"{number:0{digits}b}"[::-1], 2) for number in range(count)]))


def sorted_positions(keys: Sequence[int], *, first: int = 0, reverse: bool = False) -> list[int]:
    """Return the position of each key in sorted order, counted from `first`; equal keys keep their order."""
    positions = [0] * len(keys)
    for position, index in enumerate(sorted(range(len(keys)), key=keys.__getitem__, reverse=reverse), first):
        positions[index] = position
    return positions


def fractions(
    costs: Sequence[float], capacities: Sequence[float], num_micro_batches: int
) -> tuple[np.ndarray, np.ndarray]:
    """Find the fractional bounds that divide the layers' costs in proportion to the stages' `capacities`.

    Returns two (P + 1,) int64 arrays: each bound's floor, and the number of micro-batches that get its ceiling.
    """
    _check_costs_and_capacities(costs, capacities)
    if min(costs) <= 0:
        raise ConfigError("costs", tuple(costs), "a fractional cut needs a positive cost of every layer")
    cost_below = prefix_sums(costs)
    capacity_below = np.array(prefix_sums(capacities))
    ideal = np.interp(capacity_below / capacity_below[-1] * cost_below[-1], cost_below, np.arange(len(cost_below)))
    low = np.floor(ideal).astype(np.int64)
    return low, np.rint((ideal - low) * num_micro_batches).astype(np.int64)


def prefix_sums(values: Iterable[float]) -> list[float]:
    """Return the sum of the values below each bound; the list begins with 0, and ends with the sum of all."""
    return list(accumulate(values, initial=0.0))


def _check_costs_and_capacities(costs: Sequence[float], capacities: Sequence[float]) -> None:
    if not len(costs) or min(costs) < 0:
        raise ConfigError("costs", tuple(costs), "give one cost that is not negative for each layer")
    if not len(capacities) or min(capacities) < 0 or max(capacities) <= 0:
        raise ConfigError("capacities", tuple(capacities), "at least one stage needs a capacity, and none a negative")
