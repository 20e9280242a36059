"""The system calls of Linux that not every Python has, and the refusal of systems that can't run a job.

The Pythons of conda-forge and uv are built against old headers: they lack `os.pidfd_open`, `os.memfd_create` and the
seals of `fcntl`, whatever the kernel offers. So every Python makes these calls through libc.
"""

import ctypes
import os
import platform
from collections.abc import Callable
from functools import cache

from elaswave.errors import ElasWaveError

MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
F_ADD_SEALS = 1033
F_GET_SEALS = 1034
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4

_PIDFD_SEND_SIGNAL = 424  # system calls added since Linux 5.1 have one number on all architectures
_PIDFD_OPEN = 434
_CLOCK_MONOTONIC = 1
_SYSTEM_NAMES = {"Darwin": "macOS"}


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process has ended. Child programs don't inherit it."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _system_call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Create a file in memory, and return its descriptor. The file ends with its last descriptor."""
    return _checked(_libc().memfd_create(os.fsencode(name), flags))


def periodic_timer(period_s: float) -> int:
    """Return a descriptor that becomes readable after each period, until it is read. A read never blocks."""
    descriptor = _checked(_libc().timerfd_create(_CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC))
    period = divmod(round(period_s * 10**9), 10**9)
    _checked(_libc().timerfd_settime(descriptor, 0, (ctypes.c_long * 4)(*period, *period), None))
    return descriptor


def require_linux() -> None:
    """Refuse an operating system on which no job can run; call it before importing what needs Linux."""
    system = platform.system()
    if system != "Linux":
        name = _SYSTEM_NAMES.get(system, system)
        raise ElasWaveError(f"ElasWave trains on Linux only, and this is {name}: use a container, a VM or WSL 2")


def require_memfd() -> None:
    """Refuse a kernel or container in which workers can share no memory with their agent."""
    _require("memfd_create", lambda: memfd_create("elaswave-probe"), "3.17")


def require_pidfd() -> None:
    """Refuse a kernel or container without `pidfd_open`.

    Benchmarks need it to time the ends of processes; jobs don't.
    """
    _require("pidfd_open", lambda: pidfd_open(os.getpid()), "5.3")


def _require(name: str, call: Callable[[], int], release: str) -> None:
    """Try a system call that returns a descriptor, and raise ElasWaveError if it fails.

    `release` is the first version of Linux that has the call, for the remedy.
    """
    try:
        os.close(call())
    except OSError as error:
        remedy = f"use Linux {release} or newer, and allow the call in the container's seccomp profile"
        raise ElasWaveError(f"the system call {name} fails here ({error.strerror}): {remedy}") from None


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _system_call(*words: int) -> int:
    return _checked(_libc().syscall(*map(ctypes.c_long, words)))


def _checked(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
