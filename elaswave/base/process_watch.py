"""Waits for the end of any process, and signals it, also after its pid has gone to another one.

A pidfd does both. Where the kernel lacks it or a sandbox forbids it, a timer takes its place, and `/proc` tells.
"""

import contextlib
import os
from typing import Self

from elaswave.base import linux, processes
from elaswave.base.clock import Deadline

POLL_S = 0.02  # without a pidfd


class ProcessWatch:
    """A handle on one process, to wait for its end and to signal it.

    Ask `has_ended` whenever `fileno` is readable: it is readable after the end, and may be so before.
    """

    def __init__(self, pid: int, ticks: int) -> None:
        """Watch the process with this pid; `ticks` is its start time, which tells it from a later one with that pid."""
        self.pid = pid
        self._ticks = ticks
        try:
            self._descriptor = linux.pidfd_open(pid)
            self._has_pidfd = True
        except OSError:
            self._descriptor = linux.periodic_timer(POLL_S)
            self._has_pidfd = False

    @classmethod
    def open(cls, pid: int, ticks: int = 0) -> Self | None:
        """Return a watch on a process, or None if there is no such process, or `ticks` is not its start time."""
        ticks = ticks or processes.started_ticks(pid)
        watch = cls(pid, ticks)
        if processes.exists(pid, ticks):
            return watch
        watch.close()
        return None

    def fileno(self) -> int:
        return self._descriptor

    def has_ended(self) -> bool:
        """Return whether all threads of the process have ended. Its parent need not have reaped it."""
        if self._has_pidfd:
            return processes.is_readable(self._descriptor, 0.0)
        with contextlib.suppress(BlockingIOError):
            os.read(self._descriptor, 8)  # the timer is not readable again before its next period
        return not processes.is_alive(self.pid, self._ticks)

    def wait(self, deadline: Deadline) -> bool:
        """Wait for the end of the process, and return whether it has ended by the deadline."""
        while not self.has_ended():
            if deadline.passed():
                return False
            processes.is_readable(self._descriptor, deadline.left_s())
        return True

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless it has ended."""
        with contextlib.suppress(ProcessLookupError):
            if self._has_pidfd:
                linux.pidfd_send_signal(self._descriptor, number)
            elif not self.has_ended():
                os.kill(self.pid, number)

    def close(self) -> None:
        os.close(self._descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def wait_for_end(pid: int, deadline: Deadline) -> bool:
    """Wait for the end of a process, and return whether it has ended by the deadline."""
    if (watch := ProcessWatch.open(pid)) is None:
        return True
    with watch:
        return watch.wait(deadline)
