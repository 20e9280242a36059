"""Decisions of rival systems as plans: Oobleck, ReCycle, torchft, and a restart from the last checkpoint.

Oobleck covers all workers with pipelines of different depths, from templates that were made before (SOSP 2023,
https://arxiv.org/abs/2309.08125). One that has lost a worker is instantiated anew from a smaller template, or borrows
workers, or else is merged. Memory is charged: a worker fits `ROOM` times what it has in the healthy grid. Assumption in
its favour: whether to borrow is decided by the end of a step.
"""

import heapq
import math
from collections.abc import Container, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise

from elaswave.base.grouping import grouped
from elaswave.base.topology import View
from elaswave.config import Config, Schedule
from elaswave.core.profile import SINGLE_LAYER, Profile
from elaswave.engines.pipeline.planner.pipeline_resharding import cut
from elaswave.engines.pipeline.planner.plan import Plan, Segment, Task, buckets
from elaswave.engines.pipeline.planner.scheduler import Policy, describe_changes
from elaswave.errors import ConfigError

WITH_DVFS = "elaswave with DVFS"
TITLES = {
    "oobleck": "Oobleck's policy (our version)",
    "recycle": "ReCycle's policy (our version)",
    "torchft": "torchft's policy (our version)",
}
"""What tables call the policies that are named after other systems, whose code they don't run."""

Pipeline = tuple[tuple[int, ...], tuple[int, ...]]
"""Members in order of layers, and their bounds: member i computes layers [bounds[i], bounds[i + 1])."""


Groups = Sequence[Sequence[int]]  # of members


def assemble_plan(
    before: View | None, view: View, profile: Profile, stages: Groups, teams: Groups, tasks: Sequence[Task], reason: str
) -> Plan:
    """Build a rival's plan from its tasks, in which every member holds the layers that it computes.

    A member that computes no layer of any task is idle, and belongs to no stage.

    Args:
        before: the previous view, if any; the plan's `reason` begins with what has changed since.
        stages: the members of each pipeline stage, as indices into the view.
        teams: the groups of members that compute whole micro-batches among themselves.
        tasks: for each micro-batch, which member computes which layers.
    """
    layers_by_member: list[set[int]] = [set() for _ in view.members]
    for member, start, stop in {
        (segment.member, segment.start, segment.stop) for task in tasks for segment in task.segments
    }:
        layers_by_member[member].update(range(start, stop))
    layers = tuple(tuple(sorted(member_layers)) for member_layers in layers_by_member)
    idle = sum(not member_layers for member_layers in layers)
    return Plan(
        epoch=view.epoch,
        worker_ids=view.worker_ids(),
        domains=tuple(member.node_id for member in view.members),
        stages=tuple(tuple(sorted(member for member in members if layers[member])) for members in stages),
        teams=tuple(team for members in teams if (team := tuple(sorted(m for m in members if layers[m])))),
        layers=layers,
        buckets=buckets(profile, layers),
        tasks=tuple(tasks),
        reason=describe_changes(before, view) + (f"{reason}, {idle} idle" if idle else reason),
        message=profile.message,
    )


def tasks_through(
    pipelines: Sequence[Pipeline], pipeline_by_micro_batch: Sequence[int], num_layers: int
) -> tuple[Task, ...]:
    """Return which worker computes which layers of each micro-batch, given the pipeline that each goes through."""
    segments = [
        tuple(Segment(member=m, start=a, stop=b) for m, (a, b) in zip(members, pairwise(bounds), strict=True))
        for members, bounds in pipelines
    ]
    all_layers = ((0, num_layers),)
    return tuple(
        Task(micro_batch=i, segments=segments[pipeline], missing=all_layers)
        for i, pipeline in enumerate(pipeline_by_micro_batch)
    )


def round_robin_plan(
    config: Config, previous: View | None, view: View, profile: Profile, replicas: Groups, reason: str
) -> Plan:
    """Return a plan in which complete replicas, all with the same layers per stage, take micro-batches round-robin.

    `replicas` has each replica's members in order of stages. All other members are idle.
    """
    bounds = cut(profile.costs, [1.0] * config.parallelism.stages)
    replica_by_micro_batch = [i % len(replicas) for i in range(config.micro_batches)]
    tasks = tasks_through(
        [(tuple(members), bounds) for members in replicas], replica_by_micro_batch, profile.num_layers
    )
    return assemble_plan(previous, view, profile, list(zip(*replicas, strict=True)), replicas, tasks, reason)


def _num_stages(config: Config, system: str) -> int:
    """Return the number of stages. Raises ConfigError for virtual stages, as the `system` plans whole stages only."""
    if (virtual_stages := config.parallelism.virtual_stages) > 1:
        raise ConfigError("parallelism.virtual_stages", virtual_stages, f"{system} plans whole stages: use 1")
    return config.parallelism.stages


def _by_replica(view: View, depth: int) -> list[tuple[int, ...]]:
    """Return the indices of the surviving members, grouped by replica. A replica without survivors is omitted."""
    replicas = grouped((member.rank // depth, index) for index, member in enumerate(view.members))
    return [tuple(members) for members in replicas.values()]


# ReCycle's decision: a lost worker's micro-batches go to the workers of the same stage in other replicas (SOSP 2024,
# https://arxiv.org/abs/2405.14009). Bubbles hide the additional work, for which the backward is decoupled into two
# halves (`1f1b-split` here), and every stage takes its optimizer step on its own (`staggered` in the simulator).
#
# Assumptions in its favour: workers change their stage for free until no stage lacks two more than another; peers share
# evenly; operations are ordered by our list scheduling, in place of the paper's MILP over a window.


def recycle_plan(config: Config, previous: View | None, view: View, profile: Profile = SINGLE_LAYER) -> Plan:
    """Return ReCycle's plan, in which a failed worker's micro-batches go to its stage in other replicas."""
    depth = _num_stages(config, "ReCycle")
    if len(view.members) < depth:
        raise ConfigError("parallelism.stages", depth, f"only {len(view.members)} workers are left: use fewer stages")
    replicas = max(view.ranks()) // depth + 1
    grid = _balanced_stages(view.ranks(), depth, replicas)
    tasks = _rerouted_tasks(grid, cut(profile.costs, [1.0] * depth), config.micro_batches)
    counts = "+".join(str(len(row)) for row in grid)
    stages = [list(row.values()) for row in grid]
    everyone = [range(len(view.members))]
    return assemble_plan(previous, view, profile, stages, everyone, tasks, f"stages of {counts} workers, peers share")


def _balanced_stages(ranks: Sequence[int], depth: int, replicas: int) -> list[dict[int, int]]:
    """Return each stage's members by replica, after moving workers until stage sizes differ by at most one."""
    grid: list[dict[int, int]] = [{} for _ in range(depth)]
    for index, rank in enumerate(ranks):
        grid[rank % depth][rank // depth] = index
    while True:
        largest = max(range(depth), key=lambda stage: len(grid[stage]))
        smallest = min(range(depth), key=lambda stage: len(grid[stage]))
        if len(grid[largest]) - len(grid[smallest]) < 2:
            return grid
        vacant_replica = next(replica for replica in range(replicas) if replica not in grid[smallest])
        donor_replica = vacant_replica if vacant_replica in grid[largest] else max(grid[largest])
        grid[smallest][vacant_replica] = grid[largest].pop(donor_replica)


def _rerouted_tasks(grid: Sequence[dict[int, int]], bounds: Sequence[int], num_micro_batches: int) -> tuple[Task, ...]:
    """Return the tasks of a step in which micro-batch i goes through replica i modulo the number of replicas.

    Where that replica lacks a stage's worker, the least loaded worker of that stage stands in. `grid` has each stage's
    members by replica, and `bounds` the layers at which stages begin and end.
    """
    replicas = 1 + max(replica for row in grid for replica in row)
    loads = [{member: len(range(r, num_micro_batches, replicas)) for r, member in row.items()} for row in grid]
    all_layers = ((0, bounds[-1]),)
    tasks = []
    for i in range(num_micro_batches):
        segments = []
        for stage, (row, load) in enumerate(zip(grid, loads, strict=True)):
            member = row.get(i % replicas)
            if member is None:
                member = min(load, key=lambda other: (load[other], other))
                load[member] += 1
            segments.append(Segment(member=member, start=bounds[stage], stop=bounds[stage + 1]))
        tasks.append(Task(micro_batch=i, segments=tuple(segments), missing=all_layers))
    return tuple(tasks)


RECYCLE = Policy(make_plan=recycle_plan, schedule=Schedule.SPLIT, staggered=True)


ROOM = 1.25  # memory of a worker, in units of what the largest stage of the healthy grid needs


def oobleck_plan(config: Config, previous: View | None, view: View, profile: Profile = SINGLE_LAYER) -> Plan:
    """Return Oobleck's plan: pipelines from templates that cover all workers, chosen to end the step soonest."""
    depth = _num_stages(config, "Oobleck")
    templates = _templates(profile, depth, len(view.members))
    survivors = [len(members) for members in _by_replica(view, depth)]
    choices = _instantiations(survivors, len(view.members), templates)
    if not choices:
        raise ConfigError("parallelism.stages", depth, f"the model does not fit {len(view.members)} workers")
    assignments = [
        _assign_micro_batches(profile.costs, [templates[size] for size in sizes], config.micro_batches)
        for sizes in choices
    ]
    best = min(range(len(choices)), key=lambda i: assignments[i][0])  # the choice whose step ends first
    member_ranges = pairwise(accumulate(choices[best], initial=0))
    pipelines = [(tuple(range(first, stop)), templates[stop - first]) for first, stop in member_ranges]
    # Shorter pipelines are aligned at their last stage.
    deepest = max(choices[best])
    stages = [
        [members[stage - deepest] for members, _ in pipelines if stage >= deepest - len(members)]
        for stage in range(deepest)
    ]
    tasks = tasks_through(pipelines, assignments[best][1], profile.num_layers)
    teams = [members for members, _ in pipelines]
    reason = f"pipelines of {'+'.join(map(str, choices[best]))} workers"
    return assemble_plan(previous, view, profile, stages, teams, tasks, reason)


def _templates(profile: Profile, depth: int, workers: int) -> dict[int, tuple[int, ...]]:
    """Return the layer bounds of a pipeline for each number of workers whose memory the model fits into."""
    sizes = [float(size) for size in profile.unit_elements[: profile.num_layers]]
    healthy = cut(profile.costs, [1.0] * depth)
    limit = ROOM * max(sum(sizes[start:stop]) for start, stop in pairwise(healthy))
    templates = {}
    for size in range(math.ceil(depth / ROOM), min(workers, profile.num_layers) + 1):
        with suppress(ConfigError):  # the model doesn't fit
            templates[size] = cut(profile.costs, [1.0] * size, memory=sizes, limit=limit)
    return templates


def _instantiations(survivors: list[int], workers: int, templates: Container[int]) -> list[list[int]]:
    """Return Oobleck's choices of pipeline sizes after failures, each a list with the workers of every pipeline.

    `survivors` has the survivors of each pipeline, and `templates` the sizes that the model fits into. Pipelines keep
    their survivors, or share all `workers` evenly; if neither fits, they are merged into fewer pipelines.
    """
    for pipelines in range(len(survivors), 0, -1):
        sizes = (
            [survivors, _even_sizes(workers, pipelines)]
            if pipelines == len(survivors)
            else [_even_sizes(workers, pipelines)]
        )
        fitting = [choice for choice in sizes if all(size in templates for size in choice)]
        if fitting:
            return fitting
    return []


def _even_sizes(workers: int, pipelines: int) -> list[int]:
    return [workers // pipelines + (i < workers % pipelines) for i in range(pipelines)]


def _assign_micro_batches(
    costs: Sequence[float], templates: Sequence[tuple[int, ...]], num_micro_batches: int
) -> tuple[float, list[int]]:
    """Assign micro-batches to pipelines; return the time at which all are done, and each micro-batch's pipeline.

    A pipeline's time is counted in turns of its slowest stage. Every micro-batch goes to the pipeline that would end
    first with it, counting the time to fill that pipeline.
    """
    slowest = [max(sum(costs[start:stop]) for start, stop in pairwise(bounds)) for bounds in templates]
    queue = [(slow * len(bounds), i) for i, (slow, bounds) in enumerate(zip(slowest, templates, strict=True))]
    heapq.heapify(queue)
    chosen = []
    end = 0.0
    for _ in range(num_micro_batches):
        end, pipeline = queue[0]  # never earlier than the one before
        chosen.append(pipeline)
        heapq.heapreplace(queue, (end + slowest[pipeline], pipeline))
    return end, chosen


OOBLECK = Policy(make_plan=oobleck_plan)


# A restart from the last checkpoint, as by `torchrun --max-restarts`: whoever is left forms as many whole replicas as
# there can be. Assumption in its favour: ranks are given out anew.


def restart_plan(config: Config, previous: View | None, view: View, profile: Profile = SINGLE_LAYER) -> Plan:
    """Return the plan after a restart, in which the survivors form as many complete replicas as they can."""
    depth = _num_stages(config, "a restart")
    replicas = len(view.members) // depth
    if not replicas:
        raise ConfigError("parallelism.stages", depth, f"only {len(view.members)} workers are left: use fewer stages")
    members = [tuple(range(first, first + depth)) for first in range(0, replicas * depth, depth)]
    return round_robin_plan(config, previous, view, profile, members, f"restarted with {replicas} replicas")


RESTART = Policy(make_plan=restart_plan)


# torchft's decision: a replica that has lost any worker is dropped, whole (https://github.com/meta-pytorch/torchft).
#
# Assumptions in its favour: the global batch is kept, where its own quorum would sum fewer samples; micro-batches of
# dropped replicas are shared evenly; no step is lost with the vote.


def torchft_plan(config: Config, previous: View | None, view: View, profile: Profile = SINGLE_LAYER) -> Plan:
    """Return torchft's plan, in which only replicas without a failed worker compute."""
    depth = _num_stages(config, "torchft")
    replicas = _by_replica(view, depth)
    complete = [members for members in replicas if len(members) == depth]
    if not complete:
        raise ConfigError("parallelism.stages", depth, "no replica has all its stages: the job needs new workers")
    return round_robin_plan(
        config, previous, view, profile, complete, f"{len(complete)} whole replicas of {len(replicas)}"
    )


TORCHFT = Policy(make_plan=torchft_plan)
