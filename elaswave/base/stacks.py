"""Stacks of a worker that crashes or stands still: how it publishes them, and how its node reads them.

Those of a crash go to the worker's log. The others lie in files in memory, which the node finds in /proc. A background
thread of the worker writes them, as that is safe: it holds the interpreter lock. Only a worker whose threads can't run
is made to write them by a signal.
Source files are never read, as the storage may be what hangs.
"""

import contextlib
import faulthandler
import os
import signal
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path

from elaswave.base import linux, processes
from elaswave.base.clock import Deadline
from elaswave.base.kernels import library

TEXT_MAX = 1 << 16
SIGNAL = signal.SIGRTMAX - 3  # schedulers and scripts use SIGUSR1 and SIGUSR2
ANSWER_S = 0.25  # how long the node waits for a worker that it has signalled
POLL_S = 0.01
STDERR = 2
_PUBLISHED = "elaswave-stacks"
_DUMPED = "elaswave-stack-dump"


@dataclass(slots=True)
class _Files:
    published: int
    dumped: int
    lock: threading.Lock = field(default_factory=threading.Lock)


_files: _Files | None = None


# -- in the worker ---------------------------------------------------------------------------------------------


def print_at_crash() -> None:
    """Have a fatal signal print the Python stacks of all threads, unless the script has chosen a place for them.

    A process with Java's virtual machine is left alone, as that gets such signals in its normal work.
    """
    with contextlib.suppress(OSError):
        if not faulthandler.is_enabled() and b"/libjvm.so" not in Path("/proc/self/maps").read_bytes():
            faulthandler.enable(STDERR, all_threads=True)


def mark_crash_in(word: str, mark: Path) -> None:
    """Make a fatal signal print the native stack, and create the file `mark` if the crash is in a certain library.

    It is if a file or function on the stack has `word` in its name, in upper or lower case.
    """
    compiled = library.load(library.CRASHES)
    compiled.elaswave_crashes_watch(word.encode(), bytes(mark.absolute().parent), bytes(mark.absolute()))


def enable() -> None:
    """Create the memory files for this process's stacks, and register the signal that dumps them.

    Call it in every worker, also in one that is a fork of another.
    """
    global _files
    print_at_crash()
    inherited = _files
    _files = _Files(linux.memfd_create(_PUBLISHED), linux.memfd_create(_DUMPED))
    faulthandler.register(SIGNAL, _files.dumped, all_threads=True)
    if inherited is not None:
        os.close(inherited.published)
        os.close(inherited.dumped)


def capture() -> str:
    """Return the stacks of all threads as text, the main thread's last, each with its most recent call first."""
    if _files is None:
        return ""
    with _files.lock, contextlib.suppress(OSError):
        faulthandler.dump_traceback(_files.dumped, all_threads=True)
        size = os.lseek(_files.dumped, 0, os.SEEK_CUR)
        dump = os.pread(_files.dumped, TEXT_MAX, max(0, size - TEXT_MAX))
        os.ftruncate(_files.dumped, 0)
        os.lseek(_files.dumped, 0, os.SEEK_SET)
        return dump.decode(errors="replace")
    return ""


def publish(stands_still: bool) -> None:
    """Publish this worker's stacks for its node if the worker makes no progress, or else withdraw the old ones.

    Old stacks would name a wrong line. Call it in a background thread, once a second.
    """
    if _files is not None:
        record = f"{threading.get_native_id()}\n{capture() if stands_still else ''}\0"
        with contextlib.suppress(OSError):
            os.pwrite(_files.published, record.encode(), 0)


# -- in its node -----------------------------------------------------------------------------------------------


def read(pid: int, is_silent: bool) -> str:
    """Return the stacks that a worker has last published, or an empty text if there are none.

    `is_silent`: its background threads don't run, as a long call holds the interpreter lock. Such a worker is made to
    dump its stacks by a signal.
    """
    record = (processes.read_memory_file(pid, _PUBLISHED) or b"").partition(b"\0")[0]
    thread_id, _, stacks = record.decode(errors="replace").partition("\n")
    if not is_silent:
        return stacks
    is_thread_alive = thread_id.isdigit() and os.path.exists(f"/proc/{pid}/task/{thread_id}")
    return _read_after_signal(pid, int(thread_id) if is_thread_alive else pid)


def _read_after_signal(pid: int, thread_id: int) -> str:
    """Signal a worker to dump its stacks, and return the dump; empty if none comes within `ANSWER_S`.

    Linux hands the signal to the thread that is named; in the main thread it would interrupt a system call.
    """
    earlier = processes.read_memory_file(pid, _DUMPED)
    if earlier is None:
        return ""  # it has no handler, and the signal would end it
    with contextlib.suppress(OSError):
        os.kill(thread_id, SIGNAL)
    deadline = Deadline(ANSWER_S)
    dump = b""
    while not deadline.passed():
        time.sleep(POLL_S)
        grown = (processes.read_memory_file(pid, _DUMPED) or b"")[len(earlier) :]
        if dump and grown == dump:
            break
        dump = grown
    return dump[-TEXT_MAX:].decode(errors="replace")
