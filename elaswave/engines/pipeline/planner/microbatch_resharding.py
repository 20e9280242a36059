"""Micro-batch resharding: the workers that are left share the micro-batches of an unchanged global batch.

A smaller global batch would change the training. So the micro-batches of a failed worker go to others (ElasWave,
https://arxiv.org/abs/2510.00606, "dataflow"). Here `route` gives four micro-batches to two stages of two workers:

                    all four workers     without worker 3
    micro-batch     0  1  2  3           0  1  2  3
    stage 0         0  2  0  2           0  2  0  2
    stage 1         1  3  1  3           1  1  1  1

A *team* is one pipeline of workers, which computes its micro-batches without the other teams. A stage of a team may
have several workers, or none. At first each data-parallel replica is a team. After failures, the planner tries three
groupings. These are the teams of three replicas with three stages that have lost ranks 4 and 8:

                replica_teams        one_team               regrouped_teams
    stage 0     0    3    6          0 3 6                  0 6    3
    stage 1     1    -    7          1 7                    1      7
    stage 2     2    5    -          2 5                    2      5

With `replica_teams`, an incomplete replica cuts its layers anew and gets fewer micro-batches, as in Oobleck
(https://arxiv.org/abs/2309.08125). With `regrouped_teams`, workers move to another replica to fill its gaps; the
drawing shows the first of its two results.

`team_shares` says how many micro-batches each team gets, and `assign` chooses the workers within a team.
`remaining_tasks` does both for the rest of an interrupted step.

Read next: `pipeline_resharding` moves layers away from a stage that is left with fewer workers, and `scheduler`
compares the groupings.
"""

import heapq
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise, zip_longest

from elaswave.base.ranges import Ranges, ranges_of
from elaswave.engines.pipeline.planner.plan import Plan, Segment, Task, by_team, prefix_sums

ByStage = tuple[tuple[int, ...], ...]  # per stage its members, or the layers they hold; ascending

OVERLOAD_MAX = 1.5  # limit for the layers of a member whose replica works alone, relative to its share of a full grid


def one_team(ranks: Sequence[int], num_stages: int) -> tuple[ByStage, ...]:
    """Group all workers into one pipeline (team), and return it as the only entry: the members of each stage."""
    return (tuple(tuple(i for i, rank in enumerate(ranks) if rank % num_stages == s) for s in range(num_stages)),)


def replica_teams(ranks: Sequence[int], num_stages: int) -> tuple[ByStage, ...]:
    """Group the workers into one pipeline (team) for each data-parallel replica of `num_stages` consecutive ranks.

    A team whose members would have too many layers joins another.
    """
    return _merge_overloaded([_as_team(replica, num_stages) for replica in _replicas(ranks, num_stages)])


def regrouped_teams(ranks: Sequence[int], num_stages: int) -> tuple[tuple[ByStage, ...], ...]:
    """Return two ways to regroup the workers into pipelines after failures, by moving them between replicas.

    The first has as many complete replicas as possible, and the second has replicas of equal size.
    """
    num_complete, num_left_over = divmod(len(ranks), num_stages)
    complete_sizes = [num_stages] * num_complete + ([num_left_over] if num_left_over else [])
    num_teams = len(complete_sizes)
    equal_sizes = [len(ranks) // num_teams + (i < len(ranks) % num_teams) for i in range(num_teams)]

    def teams_of(sizes: Sequence[int]) -> tuple[ByStage, ...]:
        replicas = _move_between_replicas(_replicas(ranks, num_stages), num_stages, sizes)
        return _merge_overloaded([_as_team(replica, num_stages) for replica in replicas])

    return teams_of(complete_sizes), teams_of(equal_sizes)


def _replicas(ranks: Sequence[int], num_stages: int) -> list[dict[int, int]]:
    """Return, for each replica that has members, its member by stage."""
    replicas: dict[int, dict[int, int]] = {}
    for member, rank in enumerate(ranks):
        replicas.setdefault(rank // num_stages, {})[rank % num_stages] = member
    return list(replicas.values())


def _move_between_replicas(
    replicas: list[dict[int, int]], num_stages: int, sizes: Sequence[int]
) -> list[dict[int, int]]:
    """Move members from replicas that are too large to the others, and return the replicas that aren't empty.

    The largest replica gets the first and largest of the `sizes`, and so on.
    """
    largest_first = sorted(range(len(replicas)), key=lambda i: (-len(replicas[i]), i))
    wanted_sizes = dict(zip_longest(largest_first, sizes, fillvalue=0))
    moving: list[tuple[int, int]] = []
    for i in sorted(wanted_sizes, key=lambda i: wanted_sizes[i]):
        while len(replicas[i]) > wanted_sizes[i]:
            moving.append(replicas[i].popitem())
    for i in largest_first:
        while len(replicas[i]) < wanted_sizes[i]:
            empty_stages = [stage for stage in range(num_stages) if stage not in replicas[i]]
            fitting = [position for position, (stage, _) in enumerate(moving) if stage in empty_stages]
            stage, member = moving.pop(fitting[0] if fitting else 0)
            replicas[i][stage if stage in empty_stages else empty_stages[0]] = member
    return [replica for replica in replicas if replica]


def _as_team(replica: Mapping[int, int], num_stages: int) -> ByStage:
    """Turn a replica's {stage: member} into a tuple of each stage's members; a stage may have none."""
    return tuple((replica[stage],) if stage in replica else () for stage in range(num_stages))


def _merge_overloaded(teams: list[ByStage]) -> tuple[ByStage, ...]:
    """Merge pipelines (teams) whose workers would have too many layers, each with the one that relieves it most."""
    while len(teams) > 1:
        most_overloaded = max(range(len(teams)), key=lambda i: overload(teams[i]))
        if overload(teams[most_overloaded]) <= OVERLOAD_MAX:
            break
        merged = {i: _merge(teams[most_overloaded], teams[i]) for i in range(len(teams)) if i != most_overloaded}
        partner = min(merged, key=lambda i: overload(merged[i]))
        teams[min(most_overloaded, partner)] = merged[partner]
        del teams[max(most_overloaded, partner)]
    return tuple(teams)


def _merge(team: ByStage, other: ByStage) -> ByStage:
    """Join two teams of workers stage by stage."""
    return tuple(tuple(sorted(a + b)) for a, b in zip(team, other, strict=True))


def overload(team: ByStage) -> float:
    """Return how many times more layers a pipeline's busiest worker has than it would if no worker were missing.

    This assumes that stages get layers in proportion to their members.
    """
    return len(team) * max(map(len, team)) / team_size(team)


def team_size(team: ByStage) -> int:
    return sum(map(len, team))


def team_shares(num_micro_batches: int, times_per_micro_batch: Sequence[float]) -> tuple[int, ...]:
    """Return how many micro-batches each pipeline (team) gets, so that the last finishes soonest; ties go by index."""
    shares = [0] * len(times_per_micro_batch)
    queue = [(micro_batch_time, team) for team, micro_batch_time in enumerate(times_per_micro_batch)]
    heapq.heapify(queue)
    for _ in range(num_micro_batches):
        team = queue[0][1]
        shares[team] += 1
        heapq.heapreplace(queue, (times_per_micro_batch[team] * (shares[team] + 1), team))
    return tuple(shares)


def assign_to_teams(works: Sequence[float], shares: Sequence[int]) -> list[int]:
    """Choose a pipeline (team) for each micro-batch: the one with the least work so far, relative to its share.

    `works` has the cost of each micro-batch. On ties, lower indices come first.
    """
    loads = [0.0] * len(shares)
    queue = [(0.0, team) for team, share in enumerate(shares) if share]
    heapq.heapify(queue)
    chosen = []
    for work in works:
        team = queue[0][1]
        chosen.append(team)
        loads[team] += work
        heapq.heapreplace(queue, (loads[team] / shares[team], team))
    return chosen


def micro_batches_by_team(shares: Sequence[int]) -> list[list[int]]:
    """Return the ids of the micro-batches of each pipeline (team), given how many each one gets."""
    ids: list[list[int]] = [[] for _ in shares]
    for micro_batch, team in enumerate(assign_to_teams([1.0] * sum(shares), shares)):
        ids[team].append(micro_batch)
    return ids


StagePath = tuple[tuple[int, int, int], ...]
"""The stages that compute a micro-batch, before workers are chosen: (stage, start, stop) in order of layers."""


def route(
    cuts: Sequence[Sequence[int]],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    speeds: Sequence[float] | None = None,
) -> tuple[Task, ...]:
    """Choose the workers for each micro-batch, whose layers are divided into stages at the bounds in `cuts`.

    Chunk c of a cut goes to stage c % P, and there to the member with the least work. Among equal members this is
    round-robin, so on a full grid a micro-batch stays within one replica.
    """
    all_layers = ((0, len(costs)),)
    rows = ((micro_batch, path_through(bounds, len(stages)), all_layers) for micro_batch, bounds in enumerate(cuts))
    return assign(rows, stages, costs, speeds)


def remaining_tasks(
    plan: Plan, missing: Mapping[int, Collection[int]], costs: Sequence[float], speeds: Sequence[float] | None = None
) -> tuple[Task, ...]:
    """Return the tasks that finish an interrupted step; `missing` has the layers without gradients, by micro-batch.

    The layers stay at their stage of the plan.
    """
    num_layers = len(costs)
    cost_below = prefix_sums(costs)
    paths = _paths_by_team(plan)
    missing_ranges: dict[int, Ranges] = {}
    for micro_batch in sorted(missing):
        ranges = ranges_of(missing[micro_batch])
        if not ranges:
            continue
        if not 0 <= micro_batch < len(plan.tasks) or ranges[0][0] < 0 or ranges[-1][1] > num_layers:
            raise ValueError(f"micro-batch {micro_batch}, layers {ranges}: not in a plan of {num_layers} layers")
        missing_ranges[micro_batch] = ranges
    works = [sum(pass_costs(0, num_layers, ranges, cost_below)) for ranges in missing_ranges.values()]
    teams = assign_to_teams(works, [len(team_paths) for team_paths in paths])
    jobs_by_team: list[list[tuple[int, StagePath, Ranges]]] = [[] for _ in plan.teams]
    for (micro_batch, ranges), team in zip(missing_ranges.items(), teams, strict=True):
        jobs_by_team[team].append((micro_batch, paths[team][len(jobs_by_team[team]) % len(paths[team])], ranges))
    stages = plan.stages_by_team()
    tasks = [task for team, jobs in enumerate(jobs_by_team) for task in assign(jobs, stages[team], costs, speeds)]
    return tuple(sorted(tasks, key=lambda task: task.micro_batch))


def _paths_by_team(plan: Plan) -> list[list[StagePath]]:
    """Return for each pipeline (team) of a plan the (stage, first layer, end layer) paths of its micro-batches."""
    stage_of = plan.stage_of()
    return [
        [
            tuple((stage_of[segment.member], segment.start, segment.stop) for segment in task.segments)
            for task in team_tasks
        ]
        for team_tasks in by_team(plan.tasks, len(plan.teams), plan.team_of())
    ]


def path_through(bounds: Sequence[int], num_stages: int) -> StagePath:
    """Return a micro-batch's path through the stages, for chunks of layers with these bounds.

    Empty chunks are skipped, and adjacent chunks of one stage are merged.
    """
    segments: list[tuple[int, int, int]] = []
    for chunk, (start, stop) in enumerate(pairwise(bounds)):
        stage = chunk % num_stages
        if start == stop:
            continue
        if segments and segments[-1][0] == stage:
            segments[-1] = (stage, segments[-1][1], stop)
        else:
            segments.append((stage, start, stop))
    return tuple(segments)


def pass_costs(start: int, stop: int, missing: Ranges, cost_below: Sequence[float]) -> tuple[float, float, float]:
    """Return the costs of forward, input gradients and weight gradients for the layers [start, stop).

    `missing` has the ranges of layers whose gradient is needed; gradients of inputs are needed down to the lowest of
    them. `cost_below` has the prefix sums of the layers' costs.
    """
    lowest = min(max(start, missing[0][0]), stop)
    weights = sum(cost_below[min(b, stop)] - cost_below[max(a, start)] for a, b in missing if a < stop and b > start)
    return cost_below[stop] - cost_below[start], cost_below[stop] - cost_below[lowest], weights


def assign(
    rows: Iterable[tuple[int, StagePath, Ranges]],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    speeds: Sequence[float] | None = None,
) -> tuple[Task, ...]:
    """Assign micro-batches (id, path, missing layers), in order, to the member of each stage that finishes first."""
    cost_below = prefix_sums(costs)
    speed = {member: speeds[member] if speeds else 1.0 for members in stages for member in members}
    queues = [_StageQueue({member: speed[member] for member in members if speed[member] > 0}) for members in stages]
    is_single_pipeline = all(len(members) < 2 for members in stages)
    segments_by_path: dict[StagePath, tuple[Segment, ...]] = {}
    work_by_row: dict[tuple[StagePath, Ranges], dict[int, float]] = {}
    tasks = []
    for micro_batch, path, missing in rows:
        segments = segments_by_path.get(path) if is_single_pipeline else None
        if segments is None:
            work = work_by_row.get((path, missing))
            if work is None:
                work = work_by_row[path, missing] = _work_by_stage(path, missing, cost_below)
            chosen: dict[int, int] = {}
            for stage, stage_work in work.items():
                if not queues[stage]:
                    why = "but no member to compute them"
                    raise ValueError(f"stage {stage} has layers of micro-batch {micro_batch}, {why}")
                chosen[stage] = queues[stage].take(stage_work)
            segments = tuple(_segment(chosen[stage], start, stop) for stage, start, stop in path)
            segments_by_path[path] = segments
        tasks.append(Task(micro_batch=micro_batch, segments=segments, missing=missing))
    return tuple(tasks)


class _StageQueue:
    """Members of a stage; those of equal speed share a heap, ordered by their load."""

    def __init__(self, speeds: Mapping[int, float]) -> None:
        self._heaps: dict[float, list[tuple[float, int]]] = {}  # by speed: (time of its work so far, member)
        for member, speed in sorted(speeds.items()):  # a sorted list is a heap
            self._heaps.setdefault(speed, []).append((0.0, member))
        self._order = sorted(self._heaps, reverse=True)

    def __len__(self) -> int:
        return len(self._heaps)

    def take(self, work: float) -> int:
        """Give work to the member that would finish it first, and return that member."""
        speed = self._order[0]
        if len(self._order) > 1:
            speed = min(self._order, key=lambda candidate: self._heaps[candidate][0][0] + work / candidate)
        load, member = self._heaps[speed][0]
        heapq.heapreplace(self._heaps[speed], (load + work / speed, member))
        return member


@lru_cache(maxsize=1 << 16)
def _segment(member: int, start: int, stop: int) -> Segment:
    """Return a cached `Segment`, so that equal segments are one object: a large plan has few different ones."""
    return Segment(member=member, start=start, stop=stop)


def _work_by_stage(path: StagePath, missing: Ranges, cost_below: Sequence[float]) -> dict[int, float]:
    """Return each stage's cost for a micro-batch on this path; `pass_costs` explains the other arguments."""
    work: dict[int, float] = {}
    for stage, start, stop in path:
        work[stage] = work.get(stage, 0.0) + sum(pass_costs(start, stop, missing, cost_below))
    return work
