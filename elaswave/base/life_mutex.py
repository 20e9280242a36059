"""Detects a process's death within milliseconds.

After SIGKILL the kernel tears down the address space (0.15 to 0.3 s per resident GiB) before it closes sockets and
reports the exit, but releases robust futexes first (https://docs.kernel.org/locking/robust-futexes.html). So a worker's
main thread holds a robust, process-shared mutex, and a thread of the agent waits for it.

The rest of the mutex's page tells the worker which views have been interrupted, also while it reads no messages.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import struct
import threading
from collections.abc import Callable
from contextlib import suppress

from elaswave.base import linux
from elaswave.base.clock import SYSTEM
from elaswave.errors import ProtocolError

PAGE_BYTES = mmap.PAGESIZE
POLL_S = 1.0  # how often a watcher checks whether it was cancelled; deaths are reported at once

_PTHREAD_PROCESS_SHARED = 1
_PTHREAD_MUTEX_ROBUST = 1
_MUTEXATTR_BYTES = 64
_EPOCHS = struct.Struct("II")  # start and stop of a range; one aligned word, so nobody reads half of it
_RING = range(2048, 4096, _EPOCHS.size)  # offsets of the newest such ranges
_SEALS = linux.F_SEAL_SHRINK | linux.F_SEAL_GROW
_PAGES: list[mmap.mmap] = []  # keeps the pages of this process's mutexes mapped until it ends

_libc = ctypes.CDLL(None, use_errno=True)


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


def _map(descriptor: int) -> tuple[mmap.mmap, ctypes.c_void_p]:
    page = mmap.mmap(descriptor, PAGE_BYTES)
    return page, ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(page)))


def _check(code: int, function: str) -> None:
    if code:
        raise OSError(code, f"{function}: {os.strerror(code)}")


class LifeMutex:
    """The mutex that a worker's main thread holds while it lives; its memfd, `descriptor`, goes to the watcher."""

    def __init__(self) -> None:
        """Create a robust mutex in shared memory, and lock it. The kernel releases it if this process dies."""
        if threading.current_thread() is not threading.main_thread():
            raise RuntimeError("the main thread must hold the life mutex: it is released when its thread ends")
        self.descriptor = linux.memfd_create("elaswave-life", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
        os.ftruncate(self.descriptor, PAGE_BYTES)
        fcntl.fcntl(self.descriptor, linux.F_ADD_SEALS, _SEALS)
        self._page, self._mutex = _map(self.descriptor)
        attributes = ctypes.create_string_buffer(_MUTEXATTR_BYTES)
        _check(_libc.pthread_mutexattr_init(attributes), "pthread_mutexattr_init")
        _check(_libc.pthread_mutexattr_setpshared(attributes, _PTHREAD_PROCESS_SHARED), "pthread_mutexattr_setpshared")
        _check(_libc.pthread_mutexattr_setrobust(attributes, _PTHREAD_MUTEX_ROBUST), "pthread_mutexattr_setrobust")
        _check(_libc.pthread_mutex_init(self._mutex, attributes), "pthread_mutex_init")
        _check(_libc.pthread_mutex_lock(self._mutex), "pthread_mutex_lock")
        # when the thread ends, the kernel walks its list of held mutexes: the page must still be mapped
        _PAGES.append(self._page)
        self._is_held = True

    def is_interrupted(self, epoch: int) -> bool:
        """Return whether a failure has interrupted the view (membership) with this number.

        The agent marks that in the mutex's page, so the worker learns it without reading a message.
        """
        return any(start <= epoch < stop for start, stop in _EPOCHS.iter_unpack(self._page[_RING.start : _RING.stop]))

    def release(self) -> None:
        """Unlock the mutex for an orderly end: the watcher sees that the process hasn't died."""
        if self._is_held:
            self._is_held = False
            _libc.pthread_mutex_unlock(self._mutex)
            os.close(self.descriptor)


class DeathWatch:
    """Waits in a thread of its own for the death of the process that holds the mutex in `descriptor`, which it closes.

    `on_death` is called from that thread when the owner died without releasing the mutex. A descriptor that is no
    sealed page is refused: its sender could shrink it.
    """

    def __init__(self, descriptor: int, on_death: Callable[[], None]) -> None:
        """Check and map the page with a worker's mutex, and start the thread that waits for the worker's death."""
        self._on_death = on_death
        self._is_cancelled = False
        self._interruptions = 0
        try:
            seals = fcntl.fcntl(descriptor, linux.F_GET_SEALS)
            if seals & _SEALS != _SEALS or os.fstat(descriptor).st_size != PAGE_BYTES:
                raise ProtocolError("the worker's life mutex is not in a sealed page")
            self._page, self._mutex = _map(descriptor)
        except OSError as error:
            raise ProtocolError(f"cannot map the worker's life mutex: {error.strerror}") from error
        finally:
            os.close(descriptor)
        self._thread = threading.Thread(target=self._wait, name="elaswave-life", daemon=True)
        self._thread.start()

    def mark_interrupted(self, epochs: range) -> None:
        """Tell the worker through shared memory that a failure has invalidated these epochs of the job's membership."""
        offset = _RING[self._interruptions % len(_RING)]
        self._interruptions += 1
        with suppress(ValueError):  # the worker has ended, and its page is closed
            self._page[offset : offset + _EPOCHS.size] = _EPOCHS.pack(epochs.start, epochs.stop)

    def cancel(self) -> None:
        self._is_cancelled = True

    def join(self, timeout_s: float) -> bool:
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _wait(self) -> None:
        try:
            self._wait_for_owner()
        finally:
            self._page.close()

    def _wait_for_owner(self) -> None:
        """Wait to lock the worker's mutex, and call `on_death` if the kernel reports that its owner has died.

        An orderly release of the mutex, or `cancel`, ends the wait without that call.
        """
        while not self._is_cancelled:
            until = SYSTEM.wall() + POLL_S  # pthread_mutex_timedlock counts in wall time
            limit = _Timespec(int(until), int(until % 1 * 1e9))
            code = _libc.pthread_mutex_timedlock(self._mutex, ctypes.byref(limit))
            if code == errno.ETIMEDOUT:
                continue
            if code == errno.EOWNERDEAD and not self._is_cancelled:
                self._on_death()
            if code == errno.EOWNERDEAD:
                _libc.pthread_mutex_consistent(self._mutex)
            if code in (0, errno.EOWNERDEAD):
                _libc.pthread_mutex_unlock(self._mutex)
            return
