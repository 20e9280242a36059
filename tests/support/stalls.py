"""Storage that stalls or fails."""

import errno
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from elaswave.base.background_writes import background
from elaswave.base.clock import Deadline

STALL_MAX_S = 200


@contextmanager
def stalled_storage() -> Iterator[None]:
    """In this context, a background write of this process doesn't return."""
    is_over = threading.Event()
    background.write(is_over, lambda: is_over.wait(STALL_MAX_S), waits=False)
    try:
        yield
    finally:
        is_over.set()
        assert background.flush()


def stall_writes(folder: Path, flag: Path) -> None:
    """While the file `flag` exists, every thread of this process that writes below `folder` blocks."""
    plain_write = os.write

    def stall(path: object) -> None:
        deadline = Deadline(STALL_MAX_S)
        while str(path).startswith(str(folder)) and flag.exists() and not deadline.passed():
            time.sleep(0.02)

    def write(descriptor: int, data: bytes) -> int:
        stall(os.readlink(f"/proc/self/fd/{descriptor}"))
        return plain_write(descriptor, data)

    os.write = write
    sys.addaudithook(lambda event, given: event == "open" and given[2] & os.O_ACCMODE and stall(given[0]))


def take_down(folder: str, flag: str) -> None:
    """While the file `flag` exists, every access below `folder` fails with EIO; if it says so, the access stalls."""
    plain_stat = os.stat

    def check(path: object) -> None:
        deadline = Deadline(STALL_MAX_S)
        while str(path).startswith(folder) and os.access(flag, os.F_OK) and not deadline.passed():
            with suppress(FileNotFoundError):
                if Path(flag).read_text() != "stalls":
                    raise OSError(errno.EIO, os.strerror(errno.EIO), path)
            time.sleep(0.02)

    def stat(path, **options):
        check(path)
        return plain_stat(path, **options)

    os.stat = stat
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        supported.add(stat)
    accesses = {"open", "os.listdir", "os.scandir", "os.mkdir", "os.rename", "os.remove", "os.utime"}
    sys.addaudithook(lambda event, given: event in accesses and check(given[0]))
