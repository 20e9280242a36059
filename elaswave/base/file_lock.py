"""A lock on a file that no dead process keeps, also where `flock` fails, as on Lustre or NFS without locks."""

import contextlib
import fcntl
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

from elaswave.base.clock import Deadline
from elaswave.errors import DeadlineExceeded

POLL_S = 0.05
RENEW_S = 1.0
LEASE_S = 120.0  # a holder that has not renewed its lease for so long is taken for dead


@contextlib.contextmanager
def locked(path: Path, deadline: Deadline, why_late: str) -> Iterator[TextIO]:
    """Lock a file, and yield it open for appending. Raises DeadlineExceeded with `why_late` at the deadline."""
    with contextlib.closing(Lease(path)) as lease, path.open("a") as file:
        while not _try_lock(file.fileno(), lease):
            if deadline.passed():
                raise DeadlineExceeded(why_late)
            time.sleep(POLL_S)
        yield file


def _try_lock(descriptor: int, lease: "Lease") -> bool:
    """Try once to take the lock, by `flock` or by the lease where that fails, and return whether it worked."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return lease.try_acquire()
    return True


class Lease:
    """A lock for file systems without `flock`, held by whoever has created the first numbered file that is not stale.

    A stale file is never removed: two processes might do so, the second after the first has created it anew.
    """

    def __init__(self, locked_path: Path) -> None:
        self._locked_path = locked_path
        self._number = 0
        self._content: bytes | None = None
        self._expiry = Deadline(LEASE_S)
        self._is_released = threading.Event()
        self._renewer = threading.Thread(target=self._renew, name="elaswave-lease", daemon=True)

    @property
    def _path(self) -> Path:
        return Path(f"{self._locked_path}.lease-{self._number}")

    def try_acquire(self) -> bool:
        """Try once to take the lock by creating the lease file, and return whether that worked.

        On success a thread keeps renewing the file.
        """
        try:
            self._path.touch(exist_ok=False)
        except FileExistsError:
            self._watch_holder()
            return False
        self._renewer.start()
        return True

    def _watch_holder(self) -> None:
        """Check that the holder still renews its file, and move on to the next number once that file is stale."""
        try:
            content = self._path.read_bytes()  # not its mtime: clocks differ, and network storage caches times
        except FileNotFoundError:
            return
        stale_mark = Path(f"{self._path}.stale")
        if content != self._content:
            self._content = content
            self._expiry = Deadline(LEASE_S)
        elif self._expiry.passed() or stale_mark.exists():
            stale_mark.touch()  # later processes need not wait again
            self._number += 1
            self._content = None

    def _renew(self) -> None:
        """Rewrite the lease file every `RENEW_S` until the release, to show others that its holder lives."""
        while not self._is_released.wait(RENEW_S):
            with contextlib.suppress(OSError):
                self._path.write_bytes(os.urandom(8))

    def close(self) -> None:
        """Release the lock, if this process holds it."""
        if self._renewer.is_alive():
            self._is_released.set()
            self._renewer.join(LEASE_S)
            self._path.unlink(missing_ok=True)
