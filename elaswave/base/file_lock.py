"""A lock on a file that no dead process keeps, also where `flock` fails, as on Lustre or NFS without locks."""

import fcntl
import time
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TextIO

lazy import filelock  # few jobs need it

from elaswave.base.clock import Deadline
from elaswave.errors import DeadlineExceeded

POLL_S = 0.05
LEASE_S = 120.0  # a holder on another machine that has not renewed its lease for so long is taken for dead


@contextmanager
def locked(path: Path, deadline: Deadline, why_late: str) -> Generator[TextIO]:
    """Lock a file, and yield it open for appending. Raises DeadlineExceeded with `why_late` at the deadline."""
    with path.open("a") as file, _acquire(file, deadline, why_late):
        yield file


def _acquire(file: TextIO, deadline: Deadline, why_late: str) -> AbstractContextManager[object]:
    """Take the file's `flock`, which ends when the file is closed; or where there is none, a lease beside the file."""
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return nullcontext()
        except BlockingIOError:
            if deadline.passed():
                raise DeadlineExceeded(why_late) from None
        except OSError:
            return _lease(f"{file.name}.lease", deadline, why_late)
        time.sleep(POLL_S)


def _lease(path: str, deadline: Deadline, why_late: str) -> AbstractContextManager[object]:
    """Take a lease on a path.

    filelock's `FileLock` raises on NFS without locks, and on Lustre a dead holder on another machine keeps it.
    """
    try:
        return filelock.SoftFileLease(path, lease_duration=LEASE_S).acquire(deadline.left_s())
    except filelock.Timeout:
        raise DeadlineExceeded(why_late) from None
