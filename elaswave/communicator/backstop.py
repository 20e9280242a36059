"""Stops NCCL's operations when its guard can't, as the main thread stands still in CUDA with Python's lock.

Recording an event keeps that lock, and so do extensions such as flash-attn. Behind a collective that has lost a member,
the queue of launches fills up, and such a call never returns. A thread in C then revokes NCCL's communicator, which
ends its kernels and frees nothing. It acts only if the guard has not run for a while, and there is a sign of a failure.
"""

import contextlib
import ctypes
import select
import threading
import time
from collections.abc import Sequence
from functools import cache
from typing import Any

from elaswave.base.clock import Deadline
from elaswave.base.kernels import library

POLL_MS = 50
FROZEN_POLLS = 20  # without a sign of the guard, which wakes up as often
REVOKING = 2  # this state of `backstop.c` and the next one mean that results are worthless
REVOKE_TIMEOUT_S = 30.0
NO_ERRORS = (0, 7)  # `ncclSuccess` and `ncclInProgress`
ERROR_NAMES = {1: "ncclUnhandledCudaError", 2: "ncclSystemError", 3: "ncclInternalError", 6: "ncclRemoteError"}


class _Shared(ctypes.Structure):
    _fields_ = [(name, ctypes.c_int32) for name in ("state", "polls_without_python", "has_group_ended")]


class _PollRequest(ctypes.Structure):
    _fields_ = [("fd", ctypes.c_int), ("events", ctypes.c_short), ("revents", ctypes.c_short)]


@cache
def _nccl_function(name: str) -> Any:
    """Return a function of the NCCL that torch calls, perhaps a preloaded one; None if it has none."""
    with contextlib.suppress(OSError, AttributeError):
        of_torch = getattr(ctypes.CDLL("libtorch_cuda.so"), name)
        return getattr(ctypes.CDLL(None), name, of_torch)
    return None


class Backstop:
    """A thread in C that revokes an NCCL communicator after a failure, if Python can't run.

    Signs of a failure are one of the `links` that closes, or unread data in one of the `control` descriptors.
    It also makes the calls on that communicator which torch doesn't offer.
    """

    def __init__(self, links: Sequence[int], control: Sequence[int]) -> None:
        """List the descriptors whose events mean a failure: sockets to peers (`links`), and to the node (`control`)."""
        requests = [*((fd, select.POLLRDHUP) for fd in links), *((fd, select.POLLIN) for fd in control)]
        self._watched_fds = (_PollRequest * len(requests))(*requests)
        self._shared = _Shared()
        self._disarm: Any = None
        self._communicator = 0

    def arm(self, backend: Any) -> None:
        """Start the watching thread, if this NCCL allows it.

        Call this once the communicator exists, from a thread whose current GPU is the group's.
        """
        if _nccl_function("ncclCommGetAsyncError") is None or not (communicator := backend.comm_ptr):
            return
        self._communicator = communicator
        compiled = library.load(library.BACKSTOP)
        if (revoke := _nccl_function("ncclCommRevoke")) is None:
            return
        # PYFUNCTYPE keeps the GIL in the call, or the main thread might take it for good just before the abort.
        self._disarm = ctypes.PYFUNCTYPE(ctypes.c_int32, ctypes.c_void_p)(("elaswave_backstop_disarm", compiled))
        watched_fds = self._watched_fds, len(self._watched_fds)
        arguments = ctypes.byref(self._shared), *watched_fds, POLL_MS, FROZEN_POLLS, revoke, communicator
        watch = compiled.elaswave_backstop_watch
        threading.Thread(target=watch, args=arguments, name="elaswave-nccl-backstop", daemon=True).start()

    def nccl_error(self) -> str:
        """Return the error that NCCL itself has for the communicator, which must not be in use or freed; else empty."""
        state = ctypes.c_int()
        if self._communicator:
            _nccl_function("ncclCommGetAsyncError")(ctypes.c_void_p(self._communicator), ctypes.byref(state))
        return "" if state.value in NO_ERRORS else ERROR_NAMES.get(state.value, f"NCCL's error {state.value}")

    def revoke(self) -> None:
        """End the communicator's kernels without freeing it, if this NCCL can, and disarm the thread."""
        if self._communicator and (revoke := _nccl_function("ncclCommRevoke")) is not None:
            self.disarm()
            if not self.has_revoked:
                revoke(ctypes.c_void_p(self._communicator), 0)

    def note_python_runs(self) -> None:
        """Tell the C thread that Python isn't frozen, so that it leaves aborting NCCL to the guard's thread."""
        self._shared.polls_without_python = 0

    def note_group_ended(self) -> None:
        """Tell the C thread that the process group has ended, which is a sign of a failure, too."""
        self._shared.has_group_ended = 1

    @property
    def has_revoked(self) -> bool:
        """Whether the C thread has begun to revoke the communicator, so that its results are invalid."""
        return self._shared.state >= REVOKING

    def disarm(self) -> None:
        """Stop the thread from revoking, and wait for a revocation in progress.

        Call this just before the communicator is freed.
        """
        deadline = Deadline(REVOKE_TIMEOUT_S)
        while self._disarm is not None and not self._disarm(ctypes.byref(self._shared)) and not deadline.passed():
            time.sleep(POLL_MS / 1e3)
