"""Processes on Linux: their state, start time and end, and the machine they run on."""

import contextlib
import ctypes
import errno
import fcntl
import json
import mmap
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

from elaswave.base.clock import SYSTEM
from elaswave.base.topology import MACHINE
from elaswave.errors import ProtocolError

_STOPPED = frozenset("tT")


def _stat(pid: int) -> list[str] | None:
    """Fields of /proc/PID/stat from the third (state) on; None when there is no such process."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    return text.rpartition(")")[2].split()


def is_stopped(pid: int) -> bool:
    """Whether a process is in state T: stopped by a signal or a debugger."""
    fields = _stat(pid)
    return fields is not None and fields[0] in _STOPPED


def parent(pid: int) -> int:
    fields = _stat(pid)
    return 0 if fields is None else int(fields[1])


def started_ticks(pid: int) -> int:
    """Start time in clock ticks since boot; 0 when there is no such process. PID and start time identify a process."""
    fields = _stat(pid)
    return 0 if fields is None else int(fields[19])


def open_process(pid: int, ticks: int = 0) -> int | None:
    """A pidfd, readable when the process has ended; None when there is none, or `ticks` is not its start time."""
    try:
        descriptor = os.pidfd_open(pid)
    except OSError:
        return None
    if ticks and started_ticks(pid) != ticks:
        os.close(descriptor)
        return None
    return descriptor


def kill_session(pid: int, number: int = signal.SIGKILL) -> None:
    """Signal a process and all that it started, if it leads its own session."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, number)


def host_id() -> str:
    """Id of the machine (first half) and its network namespace; processes with equal ids share memory and loopback."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    namespace = os.stat("/proc/self/ns/net").st_ino
    machine, all_of_it = (sha256(text.encode()).hexdigest() for text in (boot, f"{boot}:{namespace}"))
    return machine[:MACHINE] + all_of_it[:MACHINE]


_TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_LISTENS = "0A"


def port_holder(port: int) -> str:
    """PID, program and first argument (others may be secret) of a port's listener; empty for other users' processes."""
    sockets = {f"socket:[{inode}]" for inode in _listening(port)}
    for folder in Path("/proc").iterdir() if sockets else ():
        if folder.name.isdigit() and _has_open(folder, sockets):
            with contextlib.suppress(OSError):
                program, *words = (folder / "cmdline").read_bytes().decode(errors="replace").split("\0")
                first = next((word for word in words if word and not word.startswith("-")), "")
                return f"process {folder.name} ({f'{os.path.basename(program)} {first}'.strip()})"
    return ""


def _listening(port: int) -> Iterator[str]:
    for table in _TABLES:
        with contextlib.suppress(OSError):
            for line in table.read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == _LISTENS and int(fields[1].rpartition(":")[2], 16) == port:
                    yield fields[9]


def _has_open(folder: Path, sockets: set[str]) -> bool:
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(folder / "fd"):
            with contextlib.suppress(OSError):
                if os.readlink(folder / "fd" / descriptor) in sockets:
                    return True
    return False


# Detects a process's death within milliseconds. After SIGKILL the kernel tears down the address space (0.15 to 0.3 s
# per resident GiB) before it closes sockets and reports the exit, but releases robust futexes first
# (https://docs.kernel.org/locking/robust-futexes.html). So a worker's main thread holds a robust, process-shared mutex,
# and a thread of the agent waits for it.

SIZE = mmap.PAGESIZE
POLL_S = 1.0  # how often a watcher checks whether it was cancelled; deaths are reported at once

_PTHREAD_PROCESS_SHARED = 1
_PTHREAD_MUTEX_ROBUST = 1
_MUTEXATTR_BYTES = 64
_SEALS = fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW
_PAGES: list[mmap.mmap] = []  # keeps the pages of this process's mutexes mapped until it ends

_libc = ctypes.CDLL(None, use_errno=True)


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


def _map(descriptor: int) -> tuple[mmap.mmap, ctypes.c_void_p]:
    page = mmap.mmap(descriptor, SIZE)
    return page, ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(page)))


def _check(code: int, what: str) -> None:
    if code:
        raise OSError(code, f"{what}: {os.strerror(code)}")


class Life:
    """The mutex that a worker's main thread holds while it lives; its memfd, `descriptor`, goes to the watcher."""

    def __init__(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            raise RuntimeError("the main thread must hold the life mutex: it is released when its thread ends")
        self.descriptor = os.memfd_create("elaswave-life", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        os.ftruncate(self.descriptor, SIZE)
        fcntl.fcntl(self.descriptor, fcntl.F_ADD_SEALS, _SEALS)
        self._page, self._mutex = _map(self.descriptor)
        attributes = ctypes.create_string_buffer(_MUTEXATTR_BYTES)
        _check(_libc.pthread_mutexattr_init(attributes), "pthread_mutexattr_init")
        _check(_libc.pthread_mutexattr_setpshared(attributes, _PTHREAD_PROCESS_SHARED), "pthread_mutexattr_setpshared")
        _check(_libc.pthread_mutexattr_setrobust(attributes, _PTHREAD_MUTEX_ROBUST), "pthread_mutexattr_setrobust")
        _check(_libc.pthread_mutex_init(self._mutex, attributes), "pthread_mutex_init")
        _check(_libc.pthread_mutex_lock(self._mutex), "pthread_mutex_lock")
        # when the thread ends, the kernel walks its list of held mutexes: the page must still be mapped
        _PAGES.append(self._page)
        self._held = True

    def release(self) -> None:
        """Unlock the mutex for an orderly end: the watcher sees that the process hasn't died."""
        if self._held:
            self._held = False
            _libc.pthread_mutex_unlock(self._mutex)
            os.close(self.descriptor)


class Watch:
    """Waits in a thread of its own for the death of the process that holds the mutex in `descriptor`, which it closes.

    `on_death` is called from that thread when the owner died without releasing the mutex. A descriptor that is no
    sealed page is refused: its sender could shrink it.
    """

    def __init__(self, descriptor: int, on_death: Callable[[], None]) -> None:
        self._on_death = on_death
        self._cancelled = False
        try:
            seals = fcntl.fcntl(descriptor, fcntl.F_GET_SEALS)
            if seals & _SEALS != _SEALS or os.fstat(descriptor).st_size != SIZE:
                raise ProtocolError("the worker's life mutex is not in a sealed page")
            self._page, self._mutex = _map(descriptor)
        except OSError as error:
            raise ProtocolError(f"cannot map the worker's life mutex: {error.strerror}") from error
        finally:
            os.close(descriptor)
        self._thread = threading.Thread(target=self._wait, name="elaswave-life", daemon=True)
        self._thread.start()

    def cancel(self) -> None:
        self._cancelled = True

    def join(self, timeout_s: float) -> bool:
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _wait(self) -> None:
        try:
            self._wait_for_owner()
        finally:
            self._page.close()

    def _wait_for_owner(self) -> None:
        while not self._cancelled:
            until = SYSTEM.wall() + POLL_S  # pthread_mutex_timedlock counts in wall time
            limit = _Timespec(int(until), int(until % 1 * 1e9))
            code = _libc.pthread_mutex_timedlock(self._mutex, ctypes.byref(limit))
            if code == errno.ETIMEDOUT:
                continue
            if code == errno.EOWNERDEAD and not self._cancelled:
                self._on_death()
            if code == errno.EOWNERDEAD:
                _libc.pthread_mutex_consistent(self._mutex)
            if code in (0, errno.EOWNERDEAD):
                _libc.pthread_mutex_unlock(self._mutex)
            return


LENGTH_BYTES = 4
DESCRIPTORS_MAX = 3


def send_message(channel: socket.socket, message: Mapping[str, object], descriptors: Sequence[int] = ()) -> None:
    """Between an agent and a process that forks workers for it."""
    data = json.dumps(message).encode()
    socket.send_fds(channel, [len(data).to_bytes(LENGTH_BYTES)], descriptors)
    channel.sendall(data)


def receive_message(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """A message and its file descriptors."""
    length, descriptors, _, _ = socket.recv_fds(channel, LENGTH_BYTES, DESCRIPTORS_MAX)
    data = channel.recv(int.from_bytes(length), socket.MSG_WAITALL) if length else b""
    if not data:
        raise ConnectionError("the other process has ended")
    return json.loads(data), descriptors
