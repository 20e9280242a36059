"""For who can't decide without an answer from storage that may be down for a while; `outages` is for who can."""

import errno
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from elaswave.base.clock import Deadline

OUTAGE_MAX_S = 450.0  # as long as a job waits for its witness file by default
RETRY_S = 0.1
OUTAGE_ERRORS = frozenset(
    {errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.ENOTCONN, errno.ECONNABORTED, errno.ESHUTDOWN}
    | {errno.ECONNRESET, errno.ECONNREFUSED, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH}
)

T = TypeVar("T")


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


def exists(path: Path) -> bool:
    """Raises if the storage can't tell. `Path.exists` would take some errors for a no, and from Python 3.14 on all."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
