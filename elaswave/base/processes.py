"""Processes on Linux: their state, start time and end, and the machine they run on."""

import contextlib
import os
import select
import signal
import warnings
from collections.abc import Callable
from hashlib import sha256
from itertools import pairwise
from pathlib import Path

lazy import psutil  # every process imports this module at its start

from elaswave.base.limits import kernel_text
from elaswave.base.topology import MACHINE_DIGITS

_STOPPED_STATES = frozenset("tT")
_RUNNING_STATES = frozenset("RD")
_FLAGS_FIELD = 6  # field 9 in proc_pid_stat(5)
_THREADS_FIELD = 17  # field 20 in proc_pid_stat(5)
_PENDING_FIELD = 28  # field 31 in proc_pid_stat(5)
_EXIT_STATUS_FIELD = 49  # field 52 in proc_pid_stat(5)
_PF_EXITING = 0x4  # in the kernel's include/linux/sched.h
_SIGKILL_BIT = 1 << 8


def _stat(pid: int) -> list[str] | None:
    """Return the fields of /proc/PID/stat from the third (state) on, or None when there is no such process."""
    text = kernel_text(Path(f"/proc/{pid}/stat"))
    # the second field is the name in parentheses, which may have spaces
    return None if text is None else text.rpartition(")")[2].split()


def is_stopped(pid: int) -> bool:
    """Return whether a process is in state T: stopped by a signal or a debugger."""
    fields = _stat(pid)
    return fields is not None and fields[0] in _STOPPED_STATES


def is_running(pid: int) -> bool:
    """Return whether the main thread of a process runs, waits for a processor, or waits for a disk."""
    fields = _stat(pid)
    return fields is not None and fields[0] in _RUNNING_STATES


def is_exiting(thread: int) -> bool:
    """Return whether the kernel has begun to take a thread apart; a pid stands for the main thread."""
    fields = _stat(thread)
    return fields is not None and bool(int(fields[_FLAGS_FIELD]) & _PF_EXITING)


def is_ending(pid: int) -> bool:
    """Return whether a process will never run its code again, as each of its threads exits or has got SIGKILL."""
    with contextlib.suppress(OSError):
        return _is_thread_ending(pid) and all(map(_is_thread_ending, map(int, os.listdir(f"/proc/{pid}/task"))))
    return False


def _is_thread_ending(thread: int) -> bool:
    fields = _stat(thread)
    return fields is None or bool(int(fields[_FLAGS_FIELD]) & _PF_EXITING or int(fields[_PENDING_FIELD]) & _SIGKILL_BIT)


def _ask[T](pid: int, question: Callable[[psutil.Process], T], default: T) -> T:
    """Return what psutil tells of a process; the `default` if that has ended, or is hidden."""
    with contextlib.suppress(psutil.Error, ValueError):  # the latter for a negative pid
        return question(psutil.Process(pid))
    return default


def cpu_seconds(pid: int) -> float:
    """Return the processor time of a process, including that of its children that have ended."""
    return _ask(pid, lambda process: sum(process.cpu_times()[:4]), 0.0)


def io_bytes(pid: int) -> int:
    """Return how many bytes a process has read and written."""
    lines = (kernel_text(Path(f"/proc/{pid}/io")) or "").splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(("rchar:", "wchar:")))


def children(pid: int) -> list[int]:
    """Return the pids of the processes that a process's main thread has started."""
    return [int(word) for word in (kernel_text(Path(f"/proc/{pid}/task/{pid}/children")) or "").split()]


def family(pid: int) -> list[int]:
    """Return the pids of a process, its `children`, their children, and so on."""
    return [pid, *(descendant for child in children(pid) for descendant in family(child))]


def read_memory_file(pid: int, name: str) -> bytes | None:
    """Return the content of a file that a process has made by `memfd_create`; None if it has none of this name."""
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                if os.readlink(descriptor.path) == f"/memfd:{name} (deleted)":
                    return Path(descriptor.path).read_bytes()
    return None


def exit_code(pid: int) -> int | None:
    """Return the exit code of a process, as in `Popen.returncode`, as soon as the process begins to end.

    The result is None while the process lives, once it is gone, and for the code 0.
    """
    fields = _stat(pid)
    if fields is None or len(fields) <= _EXIT_STATUS_FIELD or fields[0] in _STOPPED_STATES:
        return None
    with contextlib.suppress(ValueError):
        return os.waitstatus_to_exitcode(int(fields[_EXIT_STATUS_FIELD])) or None
    return None


def describe_exit(exit_code: int, *, is_out_of_memory: bool = False) -> str:
    if is_out_of_memory:
        return "SIGKILL (out of memory)"
    if exit_code >= 0:
        return f"exit code {exit_code}"
    try:
        return signal.Signals(-exit_code).name
    except ValueError:
        return f"signal {-exit_code}"


def parent_pid(pid: int) -> int:
    return _ask(pid, psutil.Process.ppid, 0)


def command_of(pid: int) -> list[str]:
    """Return the words of a process's command line; one empty word if it has ended, or is hidden."""
    return _ask(pid, psutil.Process.cmdline, []) or [""]


def ancestors() -> list[int]:
    """Return the pids of this process's parent, of its parent, and so on."""
    return [parent.pid for parent in psutil.Process().parents()]


def started_ticks(pid: int) -> int:
    """Return the start time of a process in clock ticks since boot, or 0 when there is no such process.

    PID and start time together identify a process.
    """
    fields = _stat(pid)
    return 0 if fields is None else int(fields[19])  # field 22 in proc_pid_stat(5)


def exists(pid: int, ticks: int) -> bool:
    """Return whether there is a process with this pid and start time, even a zombie that only awaits its parent."""
    fields = _stat(pid)
    return fields is not None and int(fields[19]) == ticks  # the start time, field 22 in proc_pid_stat(5)


def is_alive(pid: int, ticks: int) -> bool:
    """Return whether the process with this pid and start time has not ended. A zombie has ended."""
    fields = _stat(pid)
    if fields is None or int(fields[19]) != ticks:  # the start time, field 22 in proc_pid_stat(5)
        return False
    return fields[0] not in "ZX" or int(fields[_THREADS_FIELD]) > 1  # other threads may outlive the main one


def pid_namespace() -> str:
    """Return an id of this process's pid namespace and boot. Processes with equal ids mean the same by a pid."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}:{os.stat('/proc/self/ns/pid').st_ino}"


def is_readable(descriptor: int, within_s: float) -> bool:
    """Wait up to `within_s` for a descriptor to become readable, and return whether it has.

    This uses `poll`, as `select` refuses descriptors from 1,024 on, and the primary's agent may have more.
    """
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(min(1000 * within_s, 2**31 - 1)))


def fork_with_threads() -> int:
    """Fork without Python's warning about other threads, for a caller that knows them to be harmless."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return os.fork()


def kill_session(pid: int, number: int = signal.SIGKILL) -> None:
    """Signal a process and all that it started, if it leads its own session."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, number)


def end_as_first_process() -> None:
    """Let SIGTERM end this process also as PID 1 of a container, to which the kernel sends no unhandled signal."""
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))


def host_id() -> str:
    """Return the id of the machine (first half) and of this process's network namespace (second half).

    Processes with equal ids share memory and loopback.
    """
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    namespace = os.stat("/proc/self/ns/net").st_ino
    machine = sha256(boot.encode()).hexdigest()
    network = sha256(f"{boot}:{namespace}".encode()).hexdigest()
    return machine[:MACHINE_DIGITS] + network[:MACHINE_DIGITS]


def port_holder(port: int) -> str:
    """Describe the process that listens on a port by its PID, program and first argument.

    Other arguments may be secret. The text is empty if nobody listens, and for other users' processes.
    """
    for connection in psutil.net_connections("tcp"):
        if connection.pid and connection.status == psutil.CONN_LISTEN and connection.laddr[1:] == (port,):
            program, *words = command_of(connection.pid)
            positional = (word for before, word in pairwise(["", *words]) if not before.startswith("--"))
            first = next((word for word in positional if word and not word.startswith("-")), "")
            return f"process {connection.pid} ({f'{os.path.basename(program)} {first}'.strip()})"
    return ""
