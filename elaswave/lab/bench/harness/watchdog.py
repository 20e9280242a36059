"""Fails a bench with an error message when it reports no progress and none of its processes works."""

import os
import signal
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

import psutil

from elaswave.base.processes import cpu_seconds, io_bytes
from elaswave.errors import BenchError
from elaswave.lab.bench.harness.result import Progress

CHECK_S = 10.0
IDLE_CHECKS_MAX = 12  # in a row without progress
# Between two checks, heartbeats and polling stay below these.
CPU_OF_ONE_S = 0.5
CPU_OF_ALL_S = 5.0
IO_BYTES = 1 << 20


class Usage(NamedTuple):
    cpu_s: float
    io_bytes: int


def has_progressed(before: Mapping[int, Usage], now: Mapping[int, Usage]) -> bool:
    """Return whether a process has begun, ended, computed, or moved data, as a download does.

    Both arguments are by pid.
    """
    if before.keys() != now.keys():
        return True
    cpu_s = [usage.cpu_s - before[pid].cpu_s for pid, usage in now.items()]
    has_moved_data = any(usage.io_bytes - before[pid].io_bytes >= IO_BYTES for pid, usage in now.items())
    return has_moved_data or max(cpu_s) >= CPU_OF_ONE_S or sum(cpu_s) >= CPU_OF_ALL_S


def _usages_from(pid: int) -> dict[int, Usage]:
    """Return by pid the usage of a process and of its descendants, whichever thread has started them."""
    family = [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]
    return {member: Usage(cpu_seconds(member), io_bytes(member)) for member in family}


@contextmanager
def watchdog(progress: Progress, check_s: float = CHECK_S) -> Generator[None]:
    """Raise BenchError in the main thread, wherever it waits, if the bench hangs within this context.

    An alarm signal does that, as benches fork and must have no threads. It also repeats a silent bench's last line.

    It does nothing if the caller has an alarm of its own.
    """
    if signal.getitimer(signal.ITIMER_REAL)[0]:
        yield
        return
    usages = _usages_from(os.getpid())
    num_reports = progress.num_reports
    idle_checks = 0

    def check(*_: object) -> None:
        """Check for progress at each alarm, and raise BenchError after every `IDLE_CHECKS_MAX` checks without any."""
        nonlocal usages, num_reports, idle_checks
        before = usages
        usages = _usages_from(os.getpid())
        idle_checks = 0 if progress.num_reports != num_reports or has_progressed(before, usages) else idle_checks + 1
        if progress.num_reports == num_reports:
            progress.remind()
        num_reports = progress.num_reports
        if (
            idle_checks and idle_checks % IDLE_CHECKS_MAX == 0
        ):  # a bench may note the error, and go on with another contender
            raise BenchError(f"nothing has moved for {idle_checks * check_s:g} s; the bench was at: {progress.latest}")

    handler = signal.signal(signal.SIGALRM, check)
    signal.setitimer(signal.ITIMER_REAL, check_s, check_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
