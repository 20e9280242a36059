"""Pipeline resharding: the boundaries between stages move, so that a stage with fewer workers gets fewer layers.

The slowest stage sets the pace of a pipeline. A stage that has lost one of its two workers would halve the throughput.
So layers are divided in proportion to each stage's *capacity*: the number of its workers, or the sum of their speeds
(ElasWave, https://arxiv.org/abs/2510.00606). A *cut* lists the bounds: stage p computes layers [cut[p], cut[p + 1]).

    cut([1] * 6, capacities=[2, 2]) == (0, 3, 6)        0 1 2 | 3 4 5
    cut([1] * 6, capacities=[2, 1]) == (0, 4, 6)        0 1 2 3 | 4 5

Whole layers can't always be balanced. With *fluid* cuts, two neighbouring stages both hold a layer, and take turns to
compute it. `fluid_cuts([1] * 7, [1, 1], 4)` gives each stage three and a half layers:

    micro-batches 0 and 2       0 1 2 3 | 4 5 6
    micro-batches 1 and 3       0 1 2 | 3 4 5 6

`fastest_cut_kind` simulates a step with each `CutKind`, and takes the fastest that fits the `MemoryLimit`.

Read next: `scheduler` combines cuts with `microbatch_resharding` into a plan. `engines.pipeline.recovery.restore` then
fetches the weights of a worker's new layers, and `engines.pipeline.shards.migration` their optimizer state.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from itertools import accumulate, compress, pairwise

import numpy as np

from elaswave.config import Parallelism, Schedule
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.planner.microbatch_resharding import ByStage, route
from elaswave.engines.pipeline.planner.plan import PASSES, prefix_sums, sorted_positions
from elaswave.engines.pipeline.planner.timetable import end_of
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.planner.interleaved_cuts import balance_stages

SHAPES_KEPT = 256
BYTES_PER_PARAMETER = 16  # what `planner.layers_gib` counts on each worker that holds the layer

StagePlace = tuple[tuple[float, ...], int]
"""The numbers of members at a team's staffed stages, and which of these is meant: they decide its shard and passes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryLimit:
    """Memory that layers need, and the limit per worker; shared weights count for every layer that uses them."""

    layer_bytes: tuple[int, ...] = ()
    limit_bytes: float = math.inf
    stage_limits: frozendict[StagePlace, float] = frozendict()  # in place of `limit_bytes`

    def limits(self, sizes: Sequence[float]) -> list[float]:
        """Return the limit of each stage of a team, given their numbers of members."""
        return [self.stage_limits.get(place, self.limit_bytes) for place in places_of(sizes)]

    def load(self, layers: Iterable[int]) -> int:
        return sum(self.layer_bytes[layer] for layer in layers)

    def holds(self, layers_by_stage: Sequence[Sequence[int]], sizes: Sequence[float] = ()) -> bool:
        """Return whether the layers of every stage fit within the limit; `stage_limits` need the stages' `sizes`."""
        limits = zip(layers_by_stage, self.limits(sizes or [1] * len(layers_by_stage)), strict=True)
        return not self.layer_bytes or all(self.load(layers) <= limit for layers, limit in limits)


def places_of(sizes: Sequence[float]) -> list[StagePlace]:
    """Return each stage's key in `MemoryLimit.stage_limits`, given the number of members at each stage of a team."""
    staffed = tuple(filter(None, sizes))
    return [(staffed, number) for number in accumulate(map(bool, sizes))]


NO_MEMORY_LIMIT = MemoryLimit()


def memory_limit_of(profile: Profile, limit_gib: float) -> MemoryLimit:
    """Return the bytes of each layer, and their limit on a worker that has `limit_gib` for layers; 0 means none."""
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


Cuts = Sequence[tuple[int, ...]]  # per micro-batch the bounds of its chunks of layers


class CutKind(IntEnum):
    """The ways in which a team can cut its layers into stages."""

    WHOLE = 0  # whole layers, in proportion to the members of each stage
    BUBBLE_AWARE = 1  # the same, but allowing for the time in which the pipeline fills and drains
    FLUID = 2  # fractions of layers: cuts differ per micro-batch


@lru_cache(maxsize=SHAPES_KEPT)
def cuts_of(
    capacities: tuple[float, ...],
    count: int,
    parallel: Parallelism,
    costs: tuple[float, ...],
    kind: CutKind,
    memory_limit: MemoryLimit = NO_MEMORY_LIMIT,
) -> Cuts:
    """Return the bounds between the stages' layers for each of a pipeline's `count` micro-batches.

    Stages get layers in proportion to their `capacities`. There is at least one cut, even if `count` is 0. Memory is
    not checked for fractional cuts.
    """
    chunks = capacities * parallel.virtual_stages
    count = max(count, 1)
    if kind is CutKind.FLUID:
        return fluid_cuts(costs, chunks, count)
    # A stage waits for the layers before it while the pipeline fills, and without a split backward also while it
    # drains.
    delaying_passes = 1 if parallel.schedule is Schedule.SPLIT else 2
    delays = [delaying_passes * cost / (PASSES * count) for cost in prefix_sums(costs[:-1])]
    limits = [limit / parallel.virtual_stages for limit in memory_limit.limits(capacities)] * parallel.virtual_stages
    bounds = cut(
        costs,
        chunks,
        memory=memory_limit.layer_bytes,
        limit=limits,
        delays=delays if kind is CutKind.BUBBLE_AWARE else (),
    )
    staffed = [capacity for capacity in capacities if capacity]  # a team may lack a stage, whose chunks are empty
    if parallel.virtual_stages > 1 and kind is CutKind.WHOLE and len({*staffed}) == 1 < len(staffed):
        of_staffed = (0, *compress(bounds[1:], chunks))
        even = balance_stages(of_staffed, costs, len(staffed), math.ceil(count / staffed[0]), parallel.schedule)
        balanced = tuple(even[number] for number in accumulate(map(bool, chunks), initial=0))
        if memory_limit.holds(layers_held_by_stages([balanced], len(capacities)), capacities):
            bounds = balanced
    return (bounds,) * count


def layers_held_by_stages(cuts: Cuts, num_stages: int) -> ByStage:
    """Return the layers that each stage must hold: all that it computes in any of these cuts."""
    layers_by_stage: list[set[int]] = [set() for _ in range(num_stages)]
    for bounds in set(cuts):
        for chunk, (start, stop) in enumerate(pairwise(bounds)):
            layers_by_stage[chunk % num_stages].update(range(start, stop))
    return tuple(tuple(sorted(layers)) for layers in layers_by_stage)


@lru_cache(maxsize=SHAPES_KEPT)
def fastest_cut_kind(
    sizes: tuple[int, ...], count: int, parallel: Parallelism, costs: tuple[float, ...], memory_limit: MemoryLimit
) -> tuple[float, CutKind]:
    """Simulate `count` micro-batches with each way to cut layers into stages; return the best time and way.

    `sizes` has the number of members at each stage. The time is infinite if no cut fits.
    """
    candidates = [(math.inf, CutKind.WHOLE)]
    stages = [range(start, stop) for start, stop in pairwise(accumulate(sizes, initial=0))]
    for kind in CutKind if count else ():
        try:
            cuts = cuts_of(sizes, count, parallel, costs, kind, memory_limit)
        except ConfigError:
            continue
        layers = layers_held_by_stages(cuts, len(sizes))
        if all(layers) and memory_limit.holds(layers, sizes):  # a share below one layer may leave a stage without any
            tasks = route(cuts, stages, costs)
            candidates.append((end_of(tasks, stages, costs, parallel.schedule, parallel.virtual_stages), kind))
    return min(candidates) if count else (0.0, CutKind.WHOLE)


def cut(
    costs: Sequence[float],
    capacities: Sequence[float],
    *,
    memory: Sequence[float] = (),
    limit: float | Sequence[float] = math.inf,
    delays: Sequence[float] = (),
) -> tuple[int, ...]:
    """Partition the layers into stages, and return the bounds that minimise the maximum of delay + cost / capacity.

    The result is exact, in O(P L^2) for P stages and L layers.

    Of equally good cuts, the one with the leftmost last bound is taken, then the leftmost bound before it, and so on. A
    stage without capacity gets no layer. `limit` is how much of `memory`, the bytes of each layer, each stage may have;
    `delays` has, per layer, that of a stage which begins with it.
    """
    _check_costs_and_capacities(costs, capacities)
    num_layers = len(costs)
    memory = memory or [0] * num_layers
    bounds = np.arange(num_layers + 1)
    cost_below = np.array(prefix_sums(costs))
    memory_below = np.array(prefix_sums(memory))
    may_be_empty = num_layers < sum(capacity > 0 for capacity in capacities)  # only with fewer layers than stages
    layer_count = bounds[:, None] - bounds  # [stop, start], so that the search for a start runs along rows
    cost = cost_below[:, None] - cost_below
    stage_bytes = memory_below[:, None] - memory_below
    limits = limit if isinstance(limit, Sequence) else [limit] * len(capacities)
    load = np.where((layer_count >= (0 if may_be_empty else 1)) & (stage_bytes <= max(limits)), cost, np.inf)
    delay = np.zeros(len(bounds))
    delay[: len(delays)] = delays
    # Dynamic programming: `best_time[b]` is the best result for the first b layers on the stages so far.
    best_time = np.where(bounds == 0, 0.0, np.inf)
    slowest_time = np.empty_like(cost)
    starts_by_stage: list[np.ndarray] = []
    for capacity, own_limit in zip(capacities, limits, strict=True):
        if capacity > 0:
            np.divide(load, capacity, out=slowest_time)
            if own_limit < max(limits):
                slowest_time[stage_bytes > own_limit] = np.inf
            slowest_time += delay
            np.maximum(slowest_time, best_time, out=slowest_time)
            starts_by_stage.append(slowest_time.argmin(axis=1))
            best_time = slowest_time[bounds, starts_by_stage[-1]]
        else:
            starts_by_stage.append(bounds)  # it starts where it stops, and so is empty
    if not np.isfinite(best_time[-1]):
        why = f"the layers of {sum(memory):.0f} bytes fit in no cut; use more stages or bounds"
        if max(memory) > max(limits):
            why = f"layer {memory.index(max(memory))} of {max(memory):.0f} bytes fits in no stage"
        raise ConfigError("limit", max(limits), why)
    cuts = [num_layers]
    for starts in reversed(starts_by_stage):  # trace the best cut back from the last stage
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
    # A micro-batch gets a bound's ceiling if its rank in bit-reversed order is below that bound's `num_high`.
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


def _check_costs_and_capacities(costs: Sequence[float], capacities: Sequence[float]) -> None:
    if not len(costs) or min(costs) < 0:
        raise ConfigError("costs", tuple(costs), "give one cost that is not negative for each layer")
    if not len(capacities) or min(capacities) < 0 or max(capacities) <= 0:
        raise ConfigError("capacities", tuple(capacities), "at least one stage needs a capacity, and none a negative")
