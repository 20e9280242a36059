"""What the parts of a step take in this process: instructions where the machine counts them, else processor time."""

import ctypes
import os
import platform
import struct
import time
from collections.abc import Callable
from typing import Any

from elaswave.run.events import Phase, StepPart

FORWARD = "forward"
BACKWARD = "backward"
SUMS = "sums"
REDUCE = "reduce"
OPTIMIZER = "optimizer"
GATHER = "gather"
COMMIT = "commit"
REST = "rest"
PARTS = (FORWARD, BACKWARD, SUMS, REDUCE, OPTIMIZER, GATHER, COMMIT, REST)
"""The parts of a step, in order: `sums` adds up gradients, `reduce` combines the gradients of all workers and takes
their norm, `gather` gathers the weights, and `commit` verifies and copies the state. A rival without a part does that
work in the part before, or not at all."""
PART_AT_POINT = {
    StepPart.FORWARD: FORWARD,
    StepPart.BACKWARD: BACKWARD,
    StepPart.REDUCE: REDUCE,
    StepPart.VOTE: REDUCE,
    StepPart.STEP: OPTIMIZER,
    StepPart.GATHER: GATHER,
    StepPart.COMMIT: COMMIT,
    StepPart.SNAPSHOT: COMMIT,
}
"""The measured part that begins when a job reaches each `StepPart`."""
_SYSCALLS = {"x86_64": 298, "aarch64": 241}
"""Numbers of perf_event_open; see https://man7.org/linux/man-pages/man2/perf_event_open.2.html"""
_ATTRIBUTES = struct.Struct("=IIQQQQQIIQ")  # of an event, as in the first release of that call
_INHERITED = 1 << 1
_ONLY_USER = 1 << 5 | 1 << 6


def counter(kind: int = 0, event: int = 1) -> Callable[[], int] | None:
    """Return a function that reads a perf counter, by default of instructions; None if the machine has none.

    It counts for this thread and the threads that it starts.
    """
    number = _SYSCALLS.get(platform.machine())
    if number is None or not hasattr(ctypes.CDLL(None), "syscall"):
        return None
    attributes = _ATTRIBUTES.pack(kind, _ATTRIBUTES.size, event, 0, 0, 0, _INHERITED | _ONLY_USER, 0, 0, 0)
    # perf_event_open for this thread, on any CPU, in no group and without flags.
    handle = ctypes.CDLL(None, use_errno=True).syscall(number, attributes, 0, -1, -1, 0)
    return None if handle < 0 else lambda: int.from_bytes(os.read(handle, 8), "little")


class StepProfiler:
    """A profiler of instructions or processor time for each part of a step. It counts nothing before `begin`."""

    def __init__(self) -> None:
        """Create a profiler with a count of zero for each part of a step. `begin` chooses what it counts."""
        self._count: Callable[[], int] = lambda: 0
        self._counts = dict.fromkeys(PARTS, 0)
        self._part = REST
        self._last_reading = 0
        self._unit = ""  # empty until `begin` chooses what to count

    def begin(self) -> None:
        """Count from now on; call it before this process has threads that compute."""
        instructions = counter()
        self._count = instructions or time.process_time_ns
        self._unit = "m_instructions" if instructions else "cpu_ms"
        self._last_reading = self._count()

    def skip(self) -> None:
        """Leave out what has been counted since the last part was entered, such as waiting for other contenders."""
        self._last_reading = self._count()

    def enter(self, part: str) -> None:
        """Charge the count since the last call to the current part, and begin `part`."""
        now = self._count()
        self._counts[self._part] += now - self._last_reading
        self._part = part
        self._last_reading = now

    def attach(self, member: Any) -> None:
        """Patch `member.reach`, with which a worker marks the parts of a step, so that it also switches the counter."""
        if not self._unit:
            return
        reach = member.reach

        def reach_and_count(point: StepPart | Phase) -> None:
            if isinstance(point, StepPart):
                self.enter(PART_AT_POINT[point])
            reach(point)

        member.reach = reach_and_count

    def take_counts(self, steps: int) -> dict[str, float]:
        """Return the count per step of each part and of all parts since the last call, in millions, and reset it.

        The result is empty before `begin`.
        """
        if not self._unit:
            return {}
        self.enter(REST)
        by_part = {f"{part}_{self._unit}": 1e-6 * count / steps for part, count in self._counts.items()}
        self._counts = dict.fromkeys(PARTS, 0)
        return by_part | {f"all_{self._unit}": sum(by_part.values())}


PROFILER = StepProfiler()  # of this process
