"""The only module that reads the time, so that tests and simulations can replace the clock."""

import time
from typing import Protocol

READERS = (time.time, time.time_ns, time.perf_counter, time.perf_counter_ns, time.monotonic, time.process_time)
"""The functions by which a script reads the time."""


class Clock(Protocol):
    """A source of time; decisions take its readings as arguments."""

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary start. This time never goes back."""
        ...

    def wall(self) -> float:
        """Return the seconds since 1970, which are comparable between the processes of one machine."""
        ...


class SystemClock:
    def __init__(self) -> None:
        self._ahead_s = 0.0

    def monotonic(self) -> float:
        return time.monotonic()

    def wall(self) -> float:
        return time.time() + self._ahead_s

    def set_ahead(self, ahead_s: float) -> None:
        """Shift this process's wall clock against the machine's, to simulate a wrong clock."""
        self._ahead_s = ahead_s


SYSTEM = SystemClock()


class Deadline:
    """A point in time, `timeout_s` from now, after which a wait must end."""

    __slots__ = ("_clock", "_end", "timeout_s")

    def __init__(self, timeout_s: float, clock: Clock = SYSTEM) -> None:
        self.timeout_s = timeout_s
        self._clock = clock
        self._end = clock.monotonic() + timeout_s

    def left_s(self) -> float:
        """Return the seconds that remain, never below zero."""
        return max(0.0, self._end - self._clock.monotonic())

    def passed(self) -> bool:
        return self._clock.monotonic() >= self._end
