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
from heapq import heapify, heappop, heappush
from itertools import pairwise
from operator import add
from typing import Literal

from elaswave.base.kernels import library
from elaswave.base.ranges import Ranges
from elaswave.config import Schedule
from elaswave.engines.pipeline.planner.microbatch_resharding import pass_costs
from elaswave.engines.pipeline.planner.plan import (
    FORWARD,
    INPUT,
    PASSES,
    WEIGHTS,
    Plan,
    Task,
    by_team,
    prefix_sums,
    sorted_positions,
)

# The inner loop of every plan; `elaswave/base/kernels/scheduling.c`, if compiled, does the same in a third of the time.
# Messages take no time here, on purpose: otherwise gradients of weights would start while those of inputs are still on
# their way, which makes real steps longer.

IDLE = -1  # no operation; an operation is `PASSES * leg + pass`


@dataclass(frozen=True, slots=True, kw_only=True)
class Legs:
    """The legs to compute, those of one micro-batch adjacent; every attribute has one entry per leg."""

    member: Sequence[int]
    times: Sequence[tuple[int, int, int]]  # ticks of forward, backward for inputs, and for weights; 0 if not needed
    is_first: Sequence[bool]
    forward: Sequence[int]  # position in the order of all forwards: a member starts the first that is ready
    backward: Sequence[int]  # the same for backwards


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleLimits:
    """Limits that a schedule sets."""

    waiting: Sequence[int] | None  # legs per member that may wait for their `I`; None: no limit, but all forwards first
    held: Sequence[int] | None  # likewise, for their `W`
    split: bool  # `W` may be postponed
    in_order: bool  # a member starts its forwards strictly in order, even if a later one is ready earlier


def simulate(legs: Legs, num_members: int, limits: ScheduleLimits) -> tuple[float, list[int]]:
    """Simulate the pipeline, and return its end in ticks and the operations in order of their start."""
    columns = (legs.member, legs.times, legs.is_first, legs.forward, legs.backward)
    compiled_result = library.simulate(
        columns, num_members, (limits.waiting, limits.held), limits.split, limits.in_order
    )
    return compiled_result or PipelineSimulation(legs, num_members, limits).run()


class PipelineSimulation:
    """State of the simulation; every list has one entry per member, unless it says otherwise."""

    def __init__(self, legs: Legs, num_members: int, limits: ScheduleLimits) -> None:
        self._legs = legs
        self._limits = limits
        self._ready: list[list[list[tuple[int, int]]]] = [[[], [], []] for _ in range(num_members)]  # by kind
        self._waiting = [0] * num_members  # per member, forwards whose backward is still due
        self._held = [0] * num_members  # per member, forwards whose activations are still held
        self._running = [IDLE] * num_members
        self._forwards: list[list[int]] = [[] for _ in range(num_members)]  # positions of those not started, last first
        for member, position in zip(legs.member, legs.forward, strict=True):
            self._forwards[member].append(position)
        for positions in self._forwards:
            positions.sort(reverse=True)
        for leg, first in enumerate(legs.is_first):
            if first:
                self._ready[legs.member[leg]][FORWARD].append((legs.forward[leg], leg))
        for queues in self._ready:
            heapify(queues[FORWARD])
        self._is_last = [second for _, second in pairwise([*legs.is_first, True])]  # per leg
        self._ends: list[tuple[int, int]] = []  # a heap of the running operations' (end, member)
        self._started: list[int] = []

    def run(self) -> tuple[float, list[int]]:
        """Simulate until no operation is left; return the end in ticks, and the operations in order of their start."""
        now = 0
        woken = list(range(len(self._running)))
        while True:
            for member in woken:
                if self._running[member] == IDLE and (operation := self._choose(member)) != IDLE:
                    self._begin(member, operation, now)
            if not self._ends:
                break
            now = self._ends[0][0]
            woken = []
            while self._ends and self._ends[0][0] == now:
                _, member = heappop(self._ends)
                woken += [member, *self._end(member, now)]
        assert not any(self._forwards), "the pipeline has come to a halt"
        assert not any(self._held), "something has not been computed backward"
        return now, self._started

    def _choose(self, member: int) -> int:
        """Take and return the operation that an idle member starts next; `IDLE` if it can't start any.

        A forward comes first, then a backward for inputs, then one for weights. The result is `PASSES * leg + kind`.
        """
        forwards, inputs, weights = self._ready[member]
        if forwards and self._may_begin_forward(member):
            _, leg = heappop(forwards)
            self._forwards[member].pop()
            if self._legs.times[leg][INPUT]:
                self._waiting[member] += 1
                self._held[member] += 1
            return PASSES * leg + FORWARD
        # GPipe has no limit, but runs all forwards first
        if inputs and (self._limits.waiting is not None or not self._forwards[member]):
            return PASSES * heappop(inputs)[1] + INPUT
        return PASSES * heappop(weights)[1] + WEIGHTS if weights else IDLE

    def _may_begin_forward(self, member: int) -> bool:
        """Return whether the schedule lets a member start another forward, given those that await their backward."""
        limits = self._limits
        if limits.in_order and self._ready[member][FORWARD][0][0] != self._forwards[member][-1]:
            return False
        if limits.waiting is None or limits.held is None:
            return True
        return self._waiting[member] < limits.waiting[member] and self._held[member] < limits.held[member]

    def _begin(self, member: int, operation: int, now: int) -> None:
        """Start an operation, `PASSES * leg + kind`, on a member at the time `now`, and schedule its end."""
        ticks = self._legs.times[operation // PASSES][operation % PASSES]
        self._running[member] = operation
        self._started.append(operation)
        heappush(self._ends, (now + ticks, member))

    def _end(self, member: int, now: int) -> list[int]:
        """End a member's operation; returns the other members that may be able to continue."""
        leg, kind = divmod(self._running[member], PASSES)
        self._running[member] = IDLE
        if kind == FORWARD:
            if not self._is_last[leg]:
                return [self._mark_ready(leg + 1, FORWARD)]
            if self._legs.times[leg][INPUT]:
                self._mark_ready(leg, INPUT)
            return []
        if kind == WEIGHTS:
            self._held[member] -= 1
            self._waiting[member] -= not self._limits.split
            return []
        is_needed_below = not self._legs.is_first[leg] and self._legs.times[leg - 1][INPUT] > 0
        woken = [self._mark_ready(leg - 1, INPUT)] if is_needed_below else []
        if not self._legs.times[leg][WEIGHTS]:
            self._waiting[member] -= 1
            self._held[member] -= 1
        elif self._limits.split:
            self._waiting[member] -= 1
            self._mark_ready(leg, WEIGHTS)
        else:
            self._begin(member, PASSES * leg + WEIGHTS, now)
        return woken

    def _mark_ready(self, leg: int, kind: int) -> int:
        """Mark an operation of a leg as ready; returns its member."""
        member = self._legs.member[leg]
        position = self._legs.forward[leg] if kind == FORWARD else self._legs.backward[leg]
        heappush(self._ready[member][kind], (position, leg))
        return member


DIGITS = 24  # binary digits of the largest layer time. Times are integers, so that sums don't depend on their order.

OpKind = Literal["F", "I", "W"]
"""The kind of an operation: forward; backward for inputs, which the previous worker waits for; backward for weights,
which none waits for."""

KINDS: tuple[OpKind, ...] = ("F", "I", "W")

OpKey = tuple[OpKind, int, int]  # kind, micro-batch, and index of the leg


@dataclass(frozen=True, slots=True, kw_only=True)
class Op:
    kind: OpKind
    micro_batch: int
    leg: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Timetable:
    """The operations of every member in an attempt, and their duration if messages took no time.

    A leg has an `I` if a gradient is missing in it or below it, and a `W` if one is missing in it.
    """

    order: tuple[tuple[int, Op], ...]  # (member, operation) in order of their start
    finish: float  # in units of the costs
    busy: tuple[float, ...]  # each member's work, whatever its speed

    @property
    def ops(self) -> tuple[tuple[Op, ...], ...]:
        ops_by_member: list[list[Op]] = [[] for _ in self.busy]
        for member, op in self.order:
            ops_by_member[member].append(op)
        return tuple(map(tuple, ops_by_member))


def timetable(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    schedule: Schedule,
    num_members: int,
    virtual_stages: int = 1,
    speeds: Sequence[float] = (),
) -> Timetable:
    """Simulate the pipeline under a schedule, with these `speeds` of the members, or with equal ones.

    `gpipe`: a member's backwards follow all its forwards. `1f1b`: a member starts forwards until it holds as many legs
    as it needs on a full grid to stay busy; then each backward makes room for one more. `1f1b-split`: the same with `I`
    in place of the backward, and `W` runs when nothing else can; on a full grid this is ZB-H1 of the zero bubble paper.
    """
    (end, started), legs, unit = _simulate_tasks(tasks, stages, costs, schedule, virtual_stages, speeds)
    order = list[tuple[int, Op]]()
    busy = [0] * num_members
    positions = [(task.micro_batch, index, leg) for task in tasks for index, leg in enumerate(task.legs)]
    for operation in started:
        number, kind = divmod(operation, PASSES)
        micro_batch, index, leg = positions[number]
        op = Op(kind=KINDS[kind], micro_batch=micro_batch, leg=index, start=leg.start, stop=leg.stop)
        order.append((leg.member, op))
        busy[leg.member] += legs.times[number][kind]
    return Timetable(order=tuple(order), finish=end * unit, busy=tuple(ticks * unit for ticks in busy))


def end_of(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    schedule: Schedule,
    virtual_stages: int,
) -> float:
    """Return the `finish` of the tasks' timetable, without building the timetable."""
    (end, _), _, unit = _simulate_tasks(tasks, stages, costs, schedule, virtual_stages)
    return end * unit


def _simulate_tasks(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    costs: Sequence[float],
    schedule: Schedule,
    virtual_stages: int,
    speeds: Sequence[float] = (),
) -> tuple[tuple[float, list[int]], Legs, float]:
    """Simulate some tasks; return the result of `simulate`, the legs at equal speeds, and the length of a tick."""
    members = sorted(member for group in stages for member in group)
    ticks, unit = ticks_of(costs)
    legs, early = legs_of(tasks, stages, members, ticks, virtual_stages)
    limits = schedule_limits(schedule, stages, members, early, virtual_stages)
    timed_legs = _at_speeds(legs, [speeds[member] for member in members]) if speeds else legs
    return simulate(timed_legs, len(members), limits), legs, unit


def _at_speeds(legs: Legs, speeds: Sequence[float]) -> Legs:
    """Return the legs with their times divided by the speed of the member that computes each."""

    def stretch(member: int, times: tuple[int, int, int]) -> tuple[int, int, int]:
        forward, inputs, weights = (math.ceil(ticks / speeds[member]) for ticks in times)
        return forward, inputs, weights

    return replace(legs, times=list(map(stretch, legs.member, legs.times)))


def plan_timetable(
    plan: Plan,
    tasks: Sequence[Task],
    costs: Sequence[float],
    schedule: Schedule,
    virtual_stages: int = 1,
    member: int | None = None,
) -> Timetable:
    """Return the timetable for some tasks of a plan; with `member`, only for that member's team.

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
        team_table = timetable(
            tasks_by_team[team], stages[team], costs, schedule, len(plan.worker_ids), virtual_stages, plan.speeds
        )
        order += team_table.order
        finish = max(finish, team_table.finish)
        busy = list(map(add, busy, team_table.busy))
    return Timetable(order=tuple(order), finish=finish, busy=tuple(busy))


def step_time_function(
    table: Timetable, tasks: Sequence[Task], costs: Sequence[float], message: float = 0.0
) -> Callable[[Sequence[float]], float]:
    """Return a function from the members' slowdowns to the end of a step, which is its longest path.

    `message` is the time that it takes to send a result.
    """
    ends = _ends_function(table, tasks, costs, message)
    return lambda slowdowns: max(ends(slowdowns), default=0.0)


def _ends_function(
    table: Timetable, tasks: Sequence[Task], costs: Sequence[float], message: float = 0.0
) -> Callable[[Sequence[float]], list[float]]:
    """Return a function from the members' slowdowns to the end of each operation in `table.order`."""
    cost_below = prefix_sums(costs)
    missing = {task.micro_batch: task.missing for task in tasks}
    position: dict[OpKey, int] = {}
    rows: list[tuple[int, float, int | None]] = []  # member, work, and the position of the operation that it waits for
    for member, op in table.order:
        work = pass_costs(op.start, op.stop, missing[op.micro_batch], cost_below)[KINDS.index(op.kind)]
        position[op.kind, op.micro_batch, op.leg] = len(rows)
        rows.append((member, work, position.get(_sender_of(op))))

    def all_ends(slowdowns: Sequence[float]) -> list[float]:
        free_at = [0.0] * len(table.busy)
        ends = list[float]()
        for member, work, sender in rows:
            begin = free_at[member] if sender is None else max(free_at[member], ends[sender] + message)
            free_at[member] = begin + work * slowdowns[member]
            ends.append(free_at[member])
        return ends

    return all_ends


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """Activations that go from the leg `edge` of a micro-batch to the next one, or their gradients that come back."""

    sender: int
    receiver: int
    micro_batch: int
    edge: int
    is_gradient: bool


def transfer_order(
    table: Timetable, tasks: Sequence[Task], costs: Sequence[float], speeds: Sequence[float] = ()
) -> tuple[Transfer, ...]:
    """Return all transfers, ordered by the end of the operations that compute them.

    If the operations are on time, no transfer waits for another.

    Members that post their sends and receives in this order can't deadlock, even if each blocks until its other end is
    posted. Take the first unfinished transfer. Its operation, and those before it on that member, need only results
    that end earlier in this order, which have arrived. So it is computed, and is the next one to post at both ends.
    """
    slowdowns = [1 / speed for speed in speeds] or [1.0] * len(table.busy)
    ends = _ends_function(table, tasks, costs)(slowdowns)
    position = {(op.kind, op.micro_batch, op.leg): number for number, (_, op) in enumerate(table.order)}
    by_source: dict[int, Transfer] = {}
    for receiver, op in table.order:
        if op.kind != "W" and (source := position.get(_sender_of(op))) is not None:
            sender, computing = table.order[source]
            edge = min(op.leg, computing.leg)
            by_source[source] = Transfer(
                sender=sender, receiver=receiver, micro_batch=op.micro_batch, edge=edge, is_gradient=op.kind == "I"
            )
    return tuple(by_source[source] for source in sorted(by_source, key=lambda source: (ends[source], source)))


def _sender_of(op: Op) -> OpKey:
    """Return the operation of an adjacent leg whose result `op` needs.

    The member's own order ensures all other dependencies.
    """
    if op.kind == "F":
        return "F", op.micro_batch, op.leg - 1
    return "I", op.micro_batch, op.leg + 1


def ticks_of(costs: Sequence[float]) -> tuple[list[int], float]:
    """Round the layers' costs to integer ticks for the simulation; return them, and the cost of one tick."""
    unit = 2.0 ** (math.frexp(max(costs))[1] - DIGITS)
    return [max(1, round(cost / unit)) for cost in costs], unit


def schedule_limits(
    schedule: Schedule, stages: Sequence[Sequence[int]], members: Sequence[int], early: "EarlyLegs", virtual_stages: int
) -> ScheduleLimits:
    """Return the simulation's rules for a schedule, such as how far each member's forwards may run ahead."""
    if schedule is Schedule.GPIPE:
        return ScheduleLimits(waiting=None, held=None, split=False, in_order=virtual_stages > 1)
    waiting, held = _leg_limits(early, stages, members, virtual_stages)
    return ScheduleLimits(waiting=waiting, held=held, split=schedule is Schedule.SPLIT, in_order=virtual_stages > 1)


EarlyLegs = Mapping[tuple[int, int], int]
"""By member and group of micro-batches, the number of legs before the last round of the group."""


def legs_of(
    tasks: Sequence[Task],
    stages: Sequence[Sequence[int]],
    members: Sequence[int],
    ticks: Sequence[int],
    virtual_stages: int,
) -> tuple[Legs, EarlyLegs]:
    """Flatten tasks into the simulation's input, one entry per leg (a member's run of layers for a micro-batch).

    `ticks` has each layer's time. The second result is only needed for the limits of interleaved schedules.

    The legs of a task are adjacent, and members are numbered by their position in `members`.
    """
    position_of = {member: position for position, member in enumerate(members)}
    ticks_below = prefix_sums(ticks)
    times_by_leg: dict[tuple[int, int, Ranges], tuple[int, int, int]] = {}
    member: list[int] = []
    times: list[tuple[int, int, int]] = []
    is_first: list[bool] = []
    for task in tasks:
        missing = task.missing
        for index, leg in enumerate(task.legs):
            key = (leg.start, leg.stop, missing)
            if (leg_times := times_by_leg.get(key)) is None:
                forward, inputs, weights = pass_costs(leg.start, leg.stop, missing, ticks_below)
                leg_times = times_by_leg[key] = (int(forward), int(inputs), int(weights))
            member.append(position_of[leg.member])
            times.append(leg_times)
            is_first.append(not index)
    if virtual_stages == 1:
        in_order = range(len(member))
        return Legs(member=member, times=times, is_first=is_first, forward=in_order, backward=in_order), {}
    forward, backward, early = _interleaved_order(tasks, stages, position_of)
    return Legs(member=member, times=times, is_first=is_first, forward=forward, backward=backward), early


def _interleaved_order(
    tasks: Sequence[Task], stages: Sequence[Sequence[int]], position_of: Mapping[int, int]
) -> tuple[list[int], list[int], EarlyLegs]:
    """Return each leg's position among all forwards and among all backwards of an interleaved schedule.

    Micro-batches come to each stage several times. They go through these rounds in groups, just large enough to keep
    all stages busy; backwards do so in reverse. The third result counts the legs before each group's last round.
    """
    stage_of = {member: stage for stage, members in enumerate(stages) for member in members}
    group_size = sum(map(bool, stages)) * max(map(len, stages))
    forward = list[int]()
    backward = list[int]()
    early: Counter[tuple[int, int]] = Counter()
    for group, first in enumerate(range(0, len(tasks), group_size)):
        legs = [row for task in tasks[first : first + group_size] for row in _members_and_rounds(task, stage_of)]
        rounds = [round_number for _, round_number in legs]
        forward += sorted_positions(rounds, first=len(forward))
        backward += sorted_positions(rounds, first=len(backward), reverse=True)
        last_round = max(rounds)
        early.update((position_of[member], group) for member, round_number in legs if round_number < last_round)
    return forward, backward, early


def _members_and_rounds(task: Task, stage_of: Mapping[int, int]) -> Iterator[tuple[int, int]]:
    """Yield the member and the round of each leg of a task.

    A new round begins whenever the micro-batch goes back to an earlier stage.
    """
    round_number = 0
    yield task.legs[0].member, round_number
    for previous, leg in pairwise(task.legs):
        round_number += stage_of[leg.member] < stage_of[previous.member]
        yield leg.member, round_number


def _leg_limits(
    early: EarlyLegs, stages: Sequence[Sequence[int]], members: Sequence[int], virtual_stages: int
) -> tuple[list[int], list[int]]:
    """Return how many forwards each member may have ahead of its input gradients, and of its weight gradients.

    The limits are those of a full grid, scaled to the members of the stage, but exceed the legs that a group has before
    its last round. So the first forward in order that has not started can always start, which prevents a deadlock.
    """
    staffed_stages = [group for group in stages if group]
    depth = len(staffed_stages)
    largest = max(map(len, staffed_stages))
    minimum_of = Counter[int]()
    for (position, _), count in early.items():
        minimum_of[position] = max(minimum_of[position], count + 1)

    def limit(stage: int, stage_size: int) -> int:
        # The micro-batches in flight under 1F1B, or under Megatron's interleaved 1F1B.
        warmup = depth - stage if virtual_stages == 1 else (depth - stage - 1) * 2 + (virtual_stages - 1) * depth + 1
        return math.ceil(warmup * largest / stage_size)

    stage_of = {member: stage for stage, group in enumerate(staffed_stages) for member in group}
    waiting = list[int]()
    held = list[int]()
    for position, member in enumerate(members):
        stage = stage_of[member]
        waiting.append(max(limit(stage, len(staffed_stages[stage])), minimum_of[position]))
        held.append(max(limit(0, len(staffed_stages[stage])), minimum_of[position]))
    return waiting, held
