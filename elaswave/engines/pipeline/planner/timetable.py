"""The order in which each member runs its forwards and backwards, found by simulating the pipeline once.

An idle member starts the most urgent operation that is ready, within the rules of a schedule. Members that run these
lists in order can't deadlock: in the simulation every operation started after all its dependencies.

Schedules: GPipe (https://arxiv.org/abs/1811.06965), 1F1B and interleaved 1F1B (PipeDream-Flush as in Megatron-LM,
https://arxiv.org/abs/2104.04473), backward in two halves (zero bubble, https://arxiv.org/abs/2401.10241).
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from operator import add, itemgetter
from typing import Literal

from elaswave.base.kernels import library
from elaswave.base.ranges import Ranges
from elaswave.config import Schedule
from elaswave.engines.pipeline.planner.microbatch_resharding import pass_costs
from elaswave.engines.pipeline.planner.plan import PASSES, Plan, Task, by_team, prefix_sums, sorted_positions

# Messages take no time here, on purpose: otherwise gradients of weights would start while those of inputs are still on
# their way, which makes real steps longer.


@dataclass(frozen=True, slots=True, kw_only=True)
class Segments:
    """The segments to compute, those of one micro-batch adjacent; every attribute has one entry per segment."""

    member: Sequence[int]
    times: Sequence[tuple[int, int, int]]  # ticks of forward, backward for inputs, and for weights; 0 if not needed
    is_first: Sequence[bool]
    forward: Sequence[int]  # position in the order of all forwards: a member starts the first that is ready
    backward: Sequence[int]  # the same for backwards


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleLimits:
    """Limits that a schedule sets."""

    waiting: Sequence[int] | None  # segments per member that may await their `I`; None: all forwards come first
    held: Sequence[int] | None  # likewise, for their `W`
    split: bool  # `W` may be postponed
    in_order: bool  # a member starts its forwards strictly in order, even if a later one is ready earlier


def simulate(segments: Segments, num_members: int, limits: ScheduleLimits) -> tuple[float, list[int]]:
    """Simulate the pipeline, and return its end in ticks and the operations in order of their start.

    An operation is `PASSES * segment + pass`.
    """
    columns = (segments.member, segments.times, segments.is_first, segments.forward, segments.backward)
    return library.simulate(columns, num_members, (limits.waiting, limits.held), limits.split, limits.in_order)


DIGITS = 24  # binary digits of the largest layer time. Times are integers, so that sums don't depend on their order.

OpKind = Literal["F", "I", "W"]
"""The kind of an operation: forward; backward for inputs, which the previous worker waits for; backward for weights,
which none waits for."""

KINDS: tuple[OpKind, ...] = ("F", "I", "W")

OpKey = tuple[OpKind, int, int]  # kind, micro-batch, and index of the segment


@dataclass(frozen=True, slots=True, kw_only=True)
class Op:
    kind: OpKind
    micro_batch: int
    segment: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Timetable:
    """The operations of every member in an attempt, and their duration if messages took no time.

    A segment has an `I` if a gradient is missing in it or below it, and a `W` if one is missing in it.
    """

    order: tuple[tuple[int, Op], ...]  # (member, operation) in order of their start
    finish: float  # in units of the costs
    busy: tuple[float, ...]  # each member's work, whatever its speed
    is_split: bool = False  # a `W` may be postponed

    @property
    def ops(self) -> tuple[tuple[Op, ...], ...]:
        """Each worker's forward and backward operations, in the order in which it runs them."""
        ops_by_member: list[list[Op]] = [[] for _ in self.busy]
        for member, op in self.order:
            ops_by_member[member].append(op)
        return tuple(map(tuple, ops_by_member))


def make_timetable(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    schedule: Schedule,
    num_members: int,
    virtual_stages: int = 1,
    speeds: Sequence[float] = (),
    *,
    is_cautious: bool = False,
) -> Timetable:
    """Order each worker's forward and backward passes by simulating a schedule, at these `speeds` or equal ones.

    `gpipe`: a member's backwards follow all its forwards. `1f1b`: a member starts forwards until it holds as many
    segments as it needs on a full grid to stay busy; then each backward makes room for one more. `1f1b-split`: the same
    with `I` in place of the backward, and `W` runs when nothing else can; on a full grid this is ZB-H1 of the zero
    bubble paper.

    With `is_cautious`, interleaved 1F1B expects gradients only after the `W`, as a compiled layer may do both halves in
    its `I`. An order that counts on them earlier would then wait in every round; this one loses little if they are.
    """
    (end, started), segments, tick_cost = _simulate_tasks(
        tasks, stages, costs, schedule, virtual_stages, speeds, is_cautious=is_cautious
    )
    order = list[tuple[int, Op]]()
    busy = [0] * num_members
    positions = [(task.micro_batch, index, segment) for task in tasks for index, segment in enumerate(task.segments)]
    for operation in started:
        number, kind = divmod(operation, PASSES)
        micro_batch, index, segment = positions[number]
        op = Op(kind=KINDS[kind], micro_batch=micro_batch, segment=index, start=segment.start, stop=segment.stop)
        order.append((segment.member, op))
        busy[segment.member] += segments.times[number][kind]
    work = tuple(ticks * tick_cost for ticks in busy)
    return Timetable(order=tuple(order), finish=end * tick_cost, busy=work, is_split=schedule is Schedule.SPLIT)


def end_of(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    schedule: Schedule,
    virtual_stages: int,
) -> float:
    """Return how long a pipeline takes for these micro-batches under a schedule, without building its timetable."""
    (end, _), _, tick_cost = _simulate_tasks(tasks, stages, costs, schedule, virtual_stages)
    return end * tick_cost


def _simulate_tasks(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    schedule: Schedule,
    virtual_stages: int,
    speeds: Sequence[float] = (),
    *,
    is_cautious: bool = False,
) -> tuple[tuple[float, list[int]], Segments, float]:
    """Simulate a pipeline; return the result of `simulate`, its input at equal speeds, and the cost of a tick."""
    members = sorted(member for group in stages for member in group)
    ticks, tick_cost = ticks_of(costs)
    segments, warmup_segments = segments_of(tasks, stages, members, ticks, virtual_stages)
    limits = schedule_limits(schedule, stages, members, warmup_segments, virtual_stages)
    timed_segments = _at_speeds(segments, [speeds[member] for member in members]) if speeds else segments
    if is_cautious and virtual_stages > 1 and schedule is Schedule.ONE_F_ONE_B and not speeds:
        late = [(f, i + w - 1, 1) if w else (f, i, w) for f, i, w in segments.times]
        timed_segments = replace(segments, times=late)
    return simulate(timed_segments, len(members), limits), segments, tick_cost


def _at_speeds(segments: Segments, speeds: Sequence[float]) -> Segments:
    """Return the segments of layers with their pass times divided by the speed of the worker that computes each."""

    def stretch(member: int, times: tuple[int, int, int]) -> tuple[int, int, int]:
        forward, inputs, weights = (math.ceil(ticks / speeds[member]) for ticks in times)
        return forward, inputs, weights

    return replace(segments, times=list(map(stretch, segments.member, segments.times, strict=True)))


def plan_timetable(
    plan: Plan,
    tasks: Sequence[Task],
    costs: Sequence[float],
    schedule: Schedule,
    virtual_stages: int = 1,
    member: int | None = None,
    *,
    is_cautious: bool = False,
) -> Timetable:
    """Order the passes of some micro-batches under a plan; with `member`, only in that worker's pipeline (team).

    No team ever waits for another one.
    """
    team_of = plan.team_of()
    tasks_by_team = by_team(tasks, len(plan.teams), team_of)
    order = list[tuple[int, Op]]()
    busy = [0.0] * len(plan.worker_ids)
    finish = 0.0
    wanted_teams = [team for team, members in enumerate(plan.teams) if member is None or member in members]
    stages = plan.stages_by_team()
    for team in wanted_teams:
        team_timetable = make_timetable(
            tasks_by_team[team],
            stages[team],
            costs,
            schedule,
            len(plan.worker_ids),
            virtual_stages,
            plan.speeds,
            is_cautious=is_cautious,
        )
        order += team_timetable.order
        finish = max(finish, team_timetable.finish)
        busy = list(map(add, busy, team_timetable.busy, strict=True))
    return Timetable(order=tuple(order), finish=finish, busy=tuple(busy), is_split=schedule is Schedule.SPLIT)


def step_time_function(
    timetable: Timetable, tasks: Sequence[Task], costs: Sequence[float], message: float = 0.0
) -> Callable[[Sequence[float]], float]:
    """Return a function from the members' slowdowns to a step's duration; `message` is the time of one send."""
    cost_below = prefix_sums(costs)
    missing = {task.micro_batch: task.missing for task in tasks}
    position: dict[OpKey, int] = {}
    entries: list[
        tuple[int, float, int | None]
    ] = []  # member, work, and the position of the operation that it waits for
    for member, op in timetable.order:
        work = pass_costs(op.start, op.stop, missing[op.micro_batch], cost_below)[KINDS.index(op.kind)]
        position[op.kind, op.micro_batch, op.segment] = len(entries)
        entries.append((member, work, position.get(_sender_of(op))))

    def step_time(slowdowns: Sequence[float]) -> float:
        free_at = [0.0] * len(timetable.busy)
        ends = list[float]()
        for member, work, sender in entries:
            begin = free_at[member] if sender is None else max(free_at[member], ends[sender] + message)
            free_at[member] = begin + work * slowdowns[member]
            ends.append(free_at[member])
        return max(ends, default=0.0)

    return step_time


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """Activations that go from segment `edge` of a micro-batch to the next one, or their gradients that return."""

    sender: int
    receiver: int
    micro_batch: int
    edge: int
    is_gradient: bool


def transfer_order(
    timetable: Timetable, tasks: Sequence[Task], costs: Sequence[float], speeds: Sequence[float] = ()
) -> tuple[Transfer, ...]:
    """Return all transfers, ordered by the middle of the time between their computation and their use.

    A transfer holds up the later ones at both of its ends, so the middle leaves most room for passes that are early or
    late. Unless the schedule splits a backward pass, its gradients are expected only at its end.

    Members that post their sends and receives in this order can't deadlock, even if each blocks until its other end is
    posted. Take the first unfinished transfer. Its operation, and those before it on that member, need only transfers
    that are earlier in this order, which have arrived. So it is computed, and is the next one to post at both ends.
    """
    cost_below = prefix_sums(costs)
    missing = {task.micro_batch: task.missing for task in tasks}
    free_at = [0.0] * len(timetable.busy)
    results: dict[OpKey, tuple[int, float]] = {}  # the member that has each, and from when
    timed = list[tuple[float, Transfer]]()
    for member, op in timetable.order:
        if op.kind != "W" and (source := _sender_of(op)) in results:
            sender, ready = results[source]
            free_at[member] = max(free_at[member], ready)
            edge = min(op.segment, source[2])
            transfer = Transfer(
                sender=sender, receiver=member, micro_batch=op.micro_batch, edge=edge, is_gradient=op.kind == "I"
            )
            timed.append(((ready + free_at[member]) / 2, transfer))
        forward, inputs, weights = pass_costs(op.start, op.stop, missing[op.micro_batch], cost_below)
        works = (forward, inputs, weights) if timetable.is_split else (forward, inputs + weights, 0.0)
        free_at[member] += works[KINDS.index(op.kind)] / (speeds[member] if speeds else 1.0)
        results[op.kind, op.micro_batch, op.segment] = member, free_at[member]
    return tuple(transfer for _, transfer in sorted(timed, key=itemgetter(0)))


def _sender_of(op: Op) -> OpKey:
    """Return the pass on a neighbouring stage whose activations or gradients `op` needs.

    The member's own order ensures all other dependencies.
    """
    if op.kind == "F":
        return "F", op.micro_batch, op.segment - 1
    return "I", op.micro_batch, op.segment + 1


def ticks_of(costs: Sequence[float]) -> tuple[list[int], float]:
    """Round the layers' costs to integer ticks for the simulation; return them, and the cost of one tick."""
    tick_cost = 2.0 ** (math.frexp(max(costs))[1] - DIGITS)
    return [max(1, round(cost / tick_cost)) for cost in costs], tick_cost


def schedule_limits(
    schedule: Schedule,
    stages: Sequence[Sequence[int]],
    members: Sequence[int],
    warmup_segments: WarmupSegments,
    virtual_stages: int,
) -> ScheduleLimits:
    """Return the simulation's rules for a schedule, such as how far each member's forwards may run ahead."""
    if schedule is Schedule.GPIPE:
        return ScheduleLimits(waiting=None, held=None, split=False, in_order=virtual_stages > 1)
    waiting, held = _segment_limits(warmup_segments, stages, members, virtual_stages)
    return ScheduleLimits(waiting=waiting, held=held, split=schedule is Schedule.SPLIT, in_order=virtual_stages > 1)


WarmupSegments = Mapping[tuple[int, int], int]
"""By member and group of micro-batches, the number of segments before the last round of the group."""


def segments_of(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    members: Sequence[int],
    ticks: Sequence[int],
    virtual_stages: int,
) -> tuple[Segments, WarmupSegments]:
    """Flatten tasks into the simulation's input, one entry per segment (a member's run of layers for a micro-batch).

    `ticks` has each layer's time. The second result is only needed for the limits of interleaved schedules.

    The segments of a task are adjacent, and members are numbered by their position in `members`.
    """
    position_of = {member: position for position, member in enumerate(members)}
    ticks_below = prefix_sums(ticks)
    times_by_segment: dict[tuple[int, int, Ranges], tuple[int, int, int]] = {}
    positions: list[int] = []
    times: list[tuple[int, int, int]] = []
    is_first: list[bool] = []
    for task in tasks:
        missing = task.missing
        for index, segment in enumerate(task.segments):
            key = (segment.start, segment.stop, missing)
            if (segment_times := times_by_segment.get(key)) is None:
                forward, inputs, weights = pass_costs(segment.start, segment.stop, missing, ticks_below)
                segment_times = times_by_segment[key] = (int(forward), int(inputs), int(weights))
            positions.append(position_of[segment.member])
            times.append(segment_times)
            is_first.append(not index)
    if virtual_stages == 1:
        in_order = range(len(times))
        return Segments(member=positions, times=times, is_first=is_first, forward=in_order, backward=in_order), {}
    forward, backward, warmup = _interleaved_order(tasks, stages, position_of)
    return Segments(member=positions, times=times, is_first=is_first, forward=forward, backward=backward), warmup


def _interleaved_order(
    tasks: Sequence[Task], stages: Sequence[Sequence[int]], position_of: Mapping[int, int]
) -> tuple[list[int], list[int], WarmupSegments]:
    """Return each segment's position among all forwards and among all backwards of an interleaved schedule.

    Micro-batches come to each stage several times. They go through these rounds in groups, just large enough to keep
    all stages busy; backwards do so in reverse. The third result counts the segments before each group's last round.
    """
    stage_of = {member: stage for stage, members in enumerate(stages) for member in members}
    group_size = sum(map(bool, stages)) * max(map(len, stages))
    forward = list[int]()
    backward = list[int]()
    warmup_segments: Counter[tuple[int, int]] = Counter()
    for group, first in enumerate(range(0, len(tasks), group_size)):
        segments = [row for task in tasks[first : first + group_size] for row in _members_and_rounds(task, stage_of)]
        rounds = [round_number for _, round_number in segments]
        forward += sorted_positions(rounds, first=len(forward))
        backward += sorted_positions(rounds, first=len(backward), reverse=True)
        last_round = max(rounds)
        warmup_segments.update(
            (position_of[member], group) for member, round_number in segments if round_number < last_round
        )
    return forward, backward, warmup_segments


def _members_and_rounds(task: Task, stage_of: Mapping[int, int]) -> Iterator[tuple[int, int]]:
    """Yield the worker and the round (virtual stage) of each segment of layers that a micro-batch passes.

    A new round begins whenever the micro-batch goes back to an earlier stage.
    """
    round_number = 0
    yield task.segments[0].member, round_number
    for previous, segment in pairwise(task.segments):
        round_number += stage_of[segment.member] < stage_of[previous.member]
        yield segment.member, round_number


def segments_in_flight(stage: int, stage_size: int, sizes: Sequence[int], virtual_stages: int) -> int:
    """Return how many segments a member holds under 1F1B, or Megatron's interleaved 1F1B, in stages of these sizes."""
    depth = len(sizes)
    warmup = depth - stage if virtual_stages == 1 else (depth - stage - 1) * 2 + (virtual_stages - 1) * depth + 1
    return math.ceil(warmup * max(sizes) / stage_size)


def _segment_limits(
    warmup_segments: WarmupSegments, stages: Sequence[Sequence[int]], members: Sequence[int], virtual_stages: int
) -> tuple[list[int], list[int]]:
    """Return how many forwards each member may have ahead of its input gradients, and of its weight gradients.

    The limits are those of a full grid, scaled to the members of the stage, but exceed the segments that a group has
    before its last round. So the first forward in order that has not started can always start, which prevents a
    deadlock.
    """
    staffed_stages = [group for group in stages if group]
    sizes = [*map(len, staffed_stages)]
    limits = [segments_in_flight(stage, size, sizes, virtual_stages) for stage, size in enumerate(sizes)]
    limits_as_first_stage = [segments_in_flight(0, size, sizes, virtual_stages) for size in sizes]
    minimum_by_position = Counter[int]()
    for (position, _), count in warmup_segments.items():
        minimum_by_position[position] = max(minimum_by_position[position], count + 1)

    stage_of = {member: stage for stage, group in enumerate(staffed_stages) for member in group}
    waiting = list[int]()
    held = list[int]()
    for position, member in enumerate(members):
        stage = stage_of[member]
        waiting.append(max(limits[stage], minimum_by_position[position]))
        held.append(max(limits_as_first_stage[stage], minimum_by_position[position]))
    return waiting, held
