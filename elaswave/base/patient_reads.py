"""Reads that wait out an outage of the storage, for callers that can't decide without an answer.

Callers that can go on without one use `outages`.
"""

import errno
import time
from collections.abc import Callable
from pathlib import Path

from elaswave.base.clock import Deadline

OUTAGE_MAX_S = 450.0  # as long as a job waits for its witness file by default
RETRY_S = 0.1
OUTAGE_ERRORS = frozenset(
    {errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.ENOTCONN, errno.ECONNABORTED, errno.ESHUTDOWN}
    | {errno.ECONNRESET, errno.ECONNREFUSED, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH}
)


def wait_out[T](access: Callable[[], T]) -> T:
    """Call `access` again and again while its storage is down, and return its result.

    After `OUTAGE_MAX_S`, its error is raised.
    """
    deadline = Deadline(OUTAGE_MAX_S)
    while True:
        try:
            return access()
        except OSError as error:
            if error.errno not in OUTAGE_ERRORS or deadline.passed():
                raise
        time.sleep(RETRY_S)


def exists(path: Path) -> bool:
    """Return whether a path exists, and raise OSError if the storage can't tell.

    `Path.exists` would take every error for a no.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
