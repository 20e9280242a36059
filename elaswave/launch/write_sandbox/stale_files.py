"""Notices when a process reads a temporary file that its replay has written, and so with untrained weights."""

import ctypes
import os
import struct
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

READ = 0x1 | 0x10  # inotify's IN_ACCESS, and IN_CLOSE_NOWRITE for a file that was mapped
WRITTEN = 0x2  # IN_MODIFY
ONCE = 0x80000000  # IN_ONESHOT
ENDED = 0x8000  # IN_IGNORED
EVENT = struct.Struct("iIII")  # of a file, so without a name
WAS_READ = "the script has read {}, which a replay has written with untrained weights; keep its content with job.keep"
UNWATCHED = "a replay has written {} with untrained weights, and it can't be told whether the script reads that"


def watch(paths: Sequence[Path], on_wrong_result: Callable[[str], None]) -> None:
    """Call `on_wrong_result` in a thread if one of these files is read before it is written again."""
    libc = ctypes.CDLL(None)
    events = libc.inotify_init1(os.O_CLOEXEC)
    watched = {
        libc.inotify_add_watch(events, bytes(path), ctypes.c_uint32(READ | WRITTEN | ONCE)): path for path in paths
    }
    if (path := watched.pop(-1, None)) is not None and path.exists():
        on_wrong_result(UNWATCHED.format(path))

    def wait_for_reads() -> None:
        while watched:
            number, mask, _, _ = EVENT.unpack(os.read(events, EVENT.size))
            if mask & READ:
                on_wrong_result(WAS_READ.format(watched[number]))
            elif mask & ENDED:
                del watched[number]
        os.close(events)

    if events >= 0:
        threading.Thread(target=wait_for_reads, name="elaswave-stale-files", daemon=True).start()
