"""The simulation of a pipeline's step in readable Python, as the oracle for `base/kernels/scheduling.c`."""

from heapq import heapify, heappop, heappush
from itertools import pairwise

from elaswave.engines.pipeline.planner.plan import FORWARD, INPUT, PASSES, WEIGHTS
from elaswave.engines.pipeline.planner.timetable import ScheduleLimits, Segments

IDLE = -1  # no operation; an operation is `PASSES * segment + pass`


class PipelineSimulation:
    """State of the simulation; every list has one entry per member, unless it says otherwise."""

    def __init__(self, segments: Segments, num_members: int, limits: ScheduleLimits) -> None:
        """Queue the first forward pass of each micro-batch; `segments` has each worker's part of each micro-batch."""
        self._segments = segments
        self._limits = limits
        self._ready: list[list[list[tuple[int, int]]]] = [[[], [], []] for _ in range(num_members)]  # by kind
        self._waiting = [0] * num_members  # per member, forwards whose backward is still due
        self._held = [0] * num_members  # per member, forwards whose activations are still held
        self._running = [IDLE] * num_members
        self._forwards: list[list[int]] = [[] for _ in range(num_members)]  # positions of those not started, last first
        for member, position in zip(segments.member, segments.forward, strict=True):
            self._forwards[member].append(position)
        for positions in self._forwards:
            positions.sort(reverse=True)
        for segment, first in enumerate(segments.is_first):
            if first:
                self._ready[segments.member[segment]][FORWARD].append((segments.forward[segment], segment))
        for queues in self._ready:
            heapify(queues[FORWARD])
        self._is_last = [second for _, second in pairwise([*segments.is_first, True])]  # per segment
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

        A forward comes first, then a backward for inputs, then one for weights. The result is `PASSES * segment +
        kind`.
        """
        forwards, inputs, weights = self._ready[member]
        if forwards and self._may_begin_forward(member):
            _, segment = heappop(forwards)
            self._forwards[member].pop()
            if self._segments.times[segment][INPUT]:
                self._waiting[member] += 1
                self._held[member] += 1
            return PASSES * segment + FORWARD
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
        """Start an operation, `PASSES * segment + kind`, on a member at the time `now`, and schedule its end."""
        ticks = self._segments.times[operation // PASSES][operation % PASSES]
        self._running[member] = operation
        self._started.append(operation)
        heappush(self._ends, (now + ticks, member))

    def _end(self, member: int, now: int) -> list[int]:
        """End a worker's running pass, mark the passes that waited for it as ready, and return their other workers."""
        segment, kind = divmod(self._running[member], PASSES)
        self._running[member] = IDLE
        if kind == FORWARD:
            if not self._is_last[segment]:
                return [self._mark_ready(segment + 1, FORWARD)]
            if self._segments.times[segment][INPUT]:
                self._mark_ready(segment, INPUT)
            return []
        if kind == WEIGHTS:
            self._held[member] -= 1
            self._waiting[member] -= not self._limits.split
            return []
        is_needed_below = not self._segments.is_first[segment] and self._segments.times[segment - 1][INPUT] > 0
        woken = [self._mark_ready(segment - 1, INPUT)] if is_needed_below else []
        if not self._segments.times[segment][WEIGHTS]:
            self._waiting[member] -= 1
            self._held[member] -= 1
        elif self._limits.split:
            self._waiting[member] -= 1
            self._mark_ready(segment, WEIGHTS)
        else:
            self._begin(member, PASSES * segment + WEIGHTS, now)
        return woken

    def _mark_ready(self, segment: int, kind: int) -> int:
        """Queue a forward or backward pass (`kind`) of a segment of layers as ready, and return its worker."""
        member = self._segments.member[segment]
        position = self._segments.forward[segment] if kind == FORWARD else self._segments.backward[segment]
        heappush(self._ready[member][kind], (position, segment))
        return member
