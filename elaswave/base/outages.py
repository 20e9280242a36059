"""Reads from storage that may fail or stall for a while, as a mounted bucket or a network disk does.

Who supervises a job goes on without an answer. Who can't decide without one waits for it.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from elaswave.base.clock import Deadline

PATIENCE_S = 2.0
OUTAGE_MAX_S = 450.0  # as long as a job waits for its witness file by default
RETRY_S = 0.1
OUTAGE_ERRORS = frozenset(
    {errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.ENOTCONN, errno.ECONNABORTED, errno.ESHUTDOWN}
    | {errno.ECONNRESET, errno.ECONNREFUSED, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH}
)

T = TypeVar("T")
Default = TypeVar("Default")

_stalled: set[threading.Thread] = set()
os.register_at_fork(after_in_child=_stalled.clear)


def attempt(access: Callable[[], T], default: Default) -> T | Default:
    """The result of `access`; `default` if it raises an OSError or stalls, and at once while an earlier one stalls."""
    if any(thread.is_alive() for thread in [*_stalled]):
        return default
    _stalled.clear()
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            with contextlib.suppress(OSError):
                results.append(access())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run, name="elaswave-storage", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # at the limit of threads, or at Python's exit
        run()
    else:
        thread.join(PATIENCE_S)
    if thread.is_alive():
        _stalled.add(thread)
    if errors:
        raise errors[0]
    return results[0] if results else default


def wait_out(access: Callable[[], T]) -> T:
    """The result of `access`, which is called again while its storage is down; raises its error in the end."""
    deadline = Deadline(OUTAGE_MAX_S)
    while True:
        try:
            return access()
        except OSError as error:
            if error.errno not in OUTAGE_ERRORS or deadline.passed():
                raise
        time.sleep(RETRY_S)


def exists(path: os.PathLike[str]) -> bool:
    """Raises if the storage can't tell. `Path.exists` would take some errors for a no, and from Python 3.14 on all."""
    try:
        os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
