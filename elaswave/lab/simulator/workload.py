"""How long a step takes under each policy, for jobs of any size: closed forms, in units of the layers' costs."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, pairwise

import numpy as np

from elaswave.base.grouping import grouped
from elaswave.config import Schedule
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.planner.dvfs import ClockProfile, Clocks, choose
from elaswave.engines.pipeline.planner.microbatch_resharding import path_through
from elaswave.engines.pipeline.planner.pipeline_resharding import cut, fractions
from elaswave.engines.pipeline.planner.plan import PASSES
from elaswave.lab.policies import ROOM

# Plans for very many workers, as arrays: the same decisions as `scheduler.make_plan`, without an object per worker.
# Nothing here grows with ranks times layers, or with micro-batches.


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Cuts:
    """The cuts of all micro-batches of a step: a few, each for a range of positions in assignment order."""

    bounds: np.ndarray  # (K, C + 1) int64, of C chunks; see `fluid_cuts`
    begins: np.ndarray  # (K + 1,) int64, the first position with each cut, and then the number of micro-batches

    @property
    def num_micro_batches(self) -> int:
        return int(self.begins[-1])

    def position(self, micro_batch: int) -> int:
        """Return a micro-batch's position in assignment order: its id, or in bit-reversed order if cuts differ."""
        return micro_batch if len(self.bounds) == 1 else reversed_position(micro_batch, self.num_micro_batches)

    def of(self, position: int) -> tuple[int, ...]:
        """Return the layer bounds of the micro-batch at this position in assignment order."""
        return tuple(self.bounds[int(np.searchsorted(self.begins, position, side="right")) - 1].tolist())


@dataclass(frozen=True, kw_only=True, eq=False)
class ScalePlan:
    """A plan for very many workers, held as arrays.

    In each stage, the micro-batch at position q is computed by member q modulo the number of members.
    """

    members: tuple[np.ndarray, ...]  # per stage, the ranks of its members, ascending int64; may be empty
    cuts: Cuts
    loads: np.ndarray  # (P,) work of the busiest member of each stage, in the layers' costs; 0 for an empty stage
    buckets: tuple[tuple[tuple[int, ...], tuple[int, ...]], ...]  # units, and the stages whose members hold them
    clocks: Clocks | None

    def legs(self, micro_batch: int) -> tuple[tuple[int, int, int], ...]:
        """Return which rank computes which layers of a micro-batch, as (rank, start, stop) in order of layers."""
        position = self.cuts.position(micro_batch)
        members = self.members
        path = path_through(self.cuts.of(position), len(members))
        return tuple((int(members[stage][position % len(members[stage])]), start, stop) for stage, start, stop in path)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockOptions:
    range_mhz: tuple[int, ...]
    profile: ClockProfile


def plan_at_scale(
    alive: np.ndarray,
    num_stages: int,
    profile: Profile,
    num_micro_batches: int,
    *,
    virtual_stages: int = 1,
    use_fluid: bool = True,
    dvfs: ClockOptions | None = None,
) -> ScalePlan:
    """Divide the layers and micro-batches among the live ranks, as `make_plan` does, but fast for a million of them.

    `alive` is (ranks,) bool, and rank r belongs to stage r % `num_stages`. With `use_fluid`, stage boundaries differ by
    micro-batch if the busiest member then has less work; `make_plan` simulates the pipeline to decide this, which would
    take too long here. With `dvfs`, clocks are chosen, too.
    """
    members = tuple(np.flatnonzero(alive[stage::num_stages]) * num_stages + stage for stage in range(num_stages))
    counts = np.array([len(ranks) for ranks in members], np.int64)
    capacities = counts.tolist() * virtual_stages
    bounds = [cut(profile.costs, capacities)]
    begins = [0, num_micro_batches]
    cuts = Cuts(bounds=np.array(bounds, np.int64), begins=np.array(begins, np.int64))
    loads = loads_of(cuts, profile.costs, counts)
    if use_fluid and num_stages > 1:
        fluid = fluid_cuts(profile.costs, capacities, num_micro_batches)
        fluid_loads = loads_of(fluid, profile.costs, counts)
        if fluid_loads.max() < loads.max() and bool(((fluid_loads > 0) == (counts > 0)).all()):
            cuts = fluid
            loads = fluid_loads
    clocks = None
    if dvfs is not None:
        clocks = choose(loads.tolist(), dvfs.range_mhz, dvfs.profile, boost=1.1, counts=counts.tolist())
    return ScalePlan(
        members=members, cuts=cuts, loads=loads, buckets=_buckets(profile, cuts, num_stages), clocks=clocks
    )


def fluid_cuts(costs: Sequence[float], capacities: Sequence[float], num_micro_batches: int) -> Cuts:
    """Return stage boundaries that differ by micro-batch, so that on average each stage's work fits its capacity.

    They are the cuts of the planner's `pipeline_resharding.fluid_cuts`, with equal cuts grouped.
    """
    low, num_high = fractions(costs, capacities, num_micro_batches)
    begins = np.array(sorted({0, *num_high.tolist()} - {num_micro_batches}), np.int64)
    # Each boundary lies one layer above `low` for its first `num_high` micro-batches.
    return Cuts(bounds=low + (begins[:, None] < num_high), begins=np.append(begins, num_micro_batches))


def loads_of(cuts: Cuts, costs: Sequence[float], counts: np.ndarray) -> np.ndarray:
    """Return the work of each pipeline stage's busiest worker in a step, (P,), in units of the layers' costs.

    `counts` has the number of members of each of the P stages.

    Of the positions below x, member j of n has x // n, and one more if j < x % n. So the work of a stage's members
    changes only at those remainders of the positions where the cuts change.
    """
    work = PASSES * _stage_costs(cuts, costs, len(counts))  # (K, P)
    quotients, remainders = np.divmod(cuts.begins[:, None], np.maximum(counts, 1))  # (K + 1, P)
    even = (work * np.diff(quotients, axis=0)).sum(axis=0)
    more = remainders[None, :, :] > remainders[:, None, :]  # [member at a remainder, place, stage]
    extra = np.diff(more.astype(np.int64), axis=1)  # (K + 1, K, P)
    return (even + np.einsum("jkp,kp->jp", extra, work).max(axis=0)) * (counts > 0)


def bound(costs: Sequence[float], num_members: int, num_micro_batches: int) -> float:
    """Return the work of each member in a step if all work were shared evenly, which no plan can beat."""
    return PASSES * sum(costs) * num_micro_batches / num_members


def drop_replicas(alive: np.ndarray, num_stages: int, costs: Sequence[float], num_micro_batches: int) -> float:
    """Return the busiest member's work if every pipeline with a failed worker stops, as with torchft.

    The result is infinite if all pipelines stop.
    """
    pipelines = int(_complete_replicas(alive, num_stages).sum())
    return (
        PASSES * _slowest_stage(costs, num_stages) * math.ceil(num_micro_batches / pipelines) if pipelines else math.inf
    )


def reversed_position(number: int, count: int) -> int:
    """Return the position of a number among 0 .. count - 1 when they are sorted by their reversed binary digits.

    It counts, for each digit that is 1, the numbers with equal lower digits and a 0 in that place.
    """
    position = 0
    for digit in range(number.bit_length()):
        if number >> digit & 1:
            low = number & ((1 << digit) - 1)
            position += (count - low + (2 << digit) - 1) // (2 << digit)
    return position


def _stage_costs(cuts: Cuts, costs: Sequence[float], num_stages: int) -> np.ndarray:
    """Return the total cost of each stage's layers under each cut, (K, P)."""
    total = np.array(list(accumulate(costs, initial=0.0)))
    return np.diff(total[cuts.bounds], axis=1).reshape(len(cuts.bounds), -1, num_stages).sum(axis=1)


def _buckets(profile: Profile, cuts: Cuts, num_stages: int) -> tuple[tuple[tuple[int, ...], tuple[int, ...]], ...]:
    """Group the model's weights by the pipeline stages that may hold them; return (weights, stages) for each group."""
    # +1 where a stage's range of layers begins and -1 where it ends, so the running sum shows the held layers.
    edges = np.zeros((num_stages, profile.num_layers + 1), np.int64)
    for chunk, bounds in enumerate(pairwise(cuts.bounds.T)):
        np.add.at(edges[chunk % num_stages], bounds[0], 1)
        np.add.at(edges[chunk % num_stages], bounds[1], -1)
    held = edges.cumsum(axis=1)[:, :-1] > 0  # (P, L)
    stages_by_unit = (np.flatnonzero(held[:, list(users)].any(axis=1)).tolist() for users in profile.users)
    units_by_stages = grouped((tuple(stages), unit) for unit, stages in enumerate(stages_by_unit))
    return tuple((tuple(units), stages) for stages, units in units_by_stages.items())


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedWork:
    profile: Profile
    stages: int
    micro_batches: int
    schedule: Schedule

    def bubble(self, depth: int, schedule: Schedule) -> float:
        """Return the time that filling and draining a pipeline of equal stages adds to the load of its members."""
        turns = 1 if schedule is Schedule.SPLIT else 2  # forwards, then gradients of inputs
        return turns * sum(self.profile.costs) * (depth - 1) / depth


def elaswave(work: SimulatedWork, alive: np.ndarray) -> float:
    """Return the time of a step under the production planner's plan; infinite if no worker is left."""
    if not alive.any():
        return math.inf
    plan = plan_at_scale(alive, work.stages, work.profile, work.micro_batches)
    depth = max(1, sum(len(members) > 0 for members in plan.members))
    return float(plan.loads.max()) + work.bubble(depth, work.schedule)


def oobleck(work: SimulatedWork, alive: np.ndarray) -> float:
    """Return the time of a step in Oobleck's pipelines; infinite if no template fits.

    The pipelines come from templates of at most two sizes, and each has its own share of the batch.
    """
    count = int(alive.sum())
    for pipelines in range(math.ceil(count / work.stages), 0, -1):
        small, larger = divmod(count, pipelines)  # `larger` pipelines have `small` + 1 workers
        if small > len(work.profile.costs) - (larger > 0):
            break
        if small >= work.stages / ROOM:
            return _step_time_of_templates(work, {small: pipelines - larger, small + 1: larger})
    return math.inf


def busy(policy: str, work: SimulatedWork, alive: np.ndarray) -> np.ndarray:
    """Return the workers whose failure interrupts a step, (ranks,) bool: all but those that the policy leaves idle."""
    if policy == "torchft":
        is_complete = _complete_replicas(alive, work.stages)
        return np.append(
            np.repeat(is_complete, work.stages), np.zeros(len(alive) - len(is_complete) * work.stages, bool)
        )
    if policy == "restart":
        return alive & (np.cumsum(alive) <= int(alive.sum()) // work.stages * work.stages)
    return alive


TIMES: Mapping[str, Callable[[SimulatedWork, np.ndarray], float]] = {
    "elaswave": elaswave,
    "torchft": lambda work, alive: _step_time_of_replicas(work, int(_complete_replicas(alive, work.stages).sum())),
    # peers of a stage share, and stages are as even as can be; under its own schedule
    "recycle": lambda work, alive: _step_time_of_replicas(
        replace(work, schedule=Schedule.SPLIT), int(alive.sum()) // work.stages
    ),
    "oobleck": oobleck,
    "restart": lambda work, alive: _step_time_of_replicas(work, int(alive.sum()) // work.stages),
}
"""By policy, the function that returns the time of a step."""


@dataclass(slots=True)
class StepTimes:
    """A cache of step times, by policy and surviving workers."""

    work: SimulatedWork
    _cache: dict[tuple[str, bytes], float] = field(default_factory=dict)

    def of(self, policy: str, alive: np.ndarray) -> float:
        """Return the time of a step under a policy with these workers, (ranks,) bool; infinite if it cannot go on."""
        key = (policy, self._key(policy, alive))
        if key not in self._cache:
            self._cache[key] = TIMES[policy](self.work, alive)
        return self._cache[key]

    def _key(self, policy: str, alive: np.ndarray) -> bytes:
        """Return a cache key of the only counts of workers that the policy's step time depends on."""
        if policy == "elaswave":
            return np.array([alive[stage :: self.work.stages].sum() for stage in range(self.work.stages)]).tobytes()
        if policy == "torchft":
            return _complete_replicas(alive, self.work.stages).sum().tobytes()
        return alive.sum().tobytes()


def _complete_replicas(alive: np.ndarray, stages: int) -> np.ndarray:
    """Return which replicas have all their workers, (D,) bool. Ranks beyond a full grid belong to no replica."""
    return np.logical_and.reduce(alive[: len(alive) // stages * stages].reshape(-1, stages), axis=1)


def _step_time_of_replicas(work: SimulatedWork, replicas: int) -> float:
    """Return the time of a step that so many complete replicas share; infinite if there are none."""
    if not replicas:
        return math.inf
    busiest = PASSES * _slowest_stage(work.profile.costs, work.stages) * math.ceil(work.micro_batches / replicas)
    return busiest + work.bubble(work.stages, work.schedule)


def _slowest_stage(costs: Sequence[float], depth: int) -> float:
    """Return the cost of the slowest stage in the best cut into `depth` stages."""
    return max(sum(costs[start:stop]) for start, stop in pairwise(cut(costs, [1.0] * depth)))


def _step_time_of_templates(work: SimulatedWork, pipelines: Mapping[int, int]) -> float:
    """Return the time of a step that pipelines of different depths share, as in Oobleck.

    Each micro-batch goes to the pipeline that would end first with it. `pipelines` maps a depth to the number of
    pipelines of that depth.
    """
    rows = [
        (PASSES * _slowest_stage(work.profile.costs, depth), work.bubble(depth, work.schedule), count)
        for depth, count in pipelines.items()
        if count
    ]
    even = work.micro_batches / sum(count for _, _, count in rows)
    counts = range(max(1, math.floor(even / 2)), math.ceil(even * 2) + 2)
    # Find the earliest time, of those at which some pipeline ends a micro-batch, by which all are done.
    for end in sorted({bubble_s + slowest_s * num_done for slowest_s, bubble_s, _ in rows for num_done in counts}):
        done = sum(
            count * max(0, math.floor((end - bubble_s) / slowest_s + 1e-9)) for slowest_s, bubble_s, count in rows
        )
        if done >= work.micro_batches:
            return end
    return math.inf
