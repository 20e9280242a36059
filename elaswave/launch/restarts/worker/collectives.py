"""Lets the agent see whether a script that keeps its processes makes progress: it begins new collectives.

A thread of the worker publishes their number, and its stacks while that number stays the same.
"""

import atexit
import contextlib
import os
import struct
import sys
import threading
from functools import cache
from typing import Any

from elaswave.base import linux, processes, stacks
from elaswave.base.clock import SYSTEM
from elaswave.base.patches import Patch

COLLECTIVE_COUNT = Patch(
    name="collective-count",
    reads=(
        "torch.distributed.distributed_c10d:_world",
        "torch.distributed.distributed_c10d:ProcessGroup._get_sequence_number_for_group",
    ),
    reason="An unedited script that begins no new collective stands still; a thread reads torch's count of them.",
    tested="torch",
    switch="As group-watch. With a torch that lacks these names, no hang is noticed.",
)

INTERVAL_S = 1.0
SILENT_S = 5.0  # without a record for this long, a call holds the interpreter lock
_FILE = "elaswave-collectives"
_RECORD = struct.Struct("qd")  # the count, and the monotonic time at which it was read


@cache
def watch() -> None:
    """Start the thread that publishes this worker's count of collectives, before it creates a process group.

    With a torch that has no such count, nothing is published.
    """
    if COLLECTIVE_COUNT.problem():
        return
    COLLECTIVE_COUNT.check()
    stacks.enable()
    stopping = threading.Event()
    arguments = linux.memfd_create(_FILE), stopping
    thread = threading.Thread(target=_publish, args=arguments, name="elaswave-collectives", daemon=True)
    thread.start()

    @atexit.register
    def stop() -> None:
        """Stop the thread at exit: if it returned from torch's C++ while Python shuts down, the process would abort."""
        stopping.set()
        thread.join(INTERVAL_S)


def _publish(descriptor: int, stopping: threading.Event) -> None:
    """Write this worker's count of collectives to a memory file each second, for the agent to detect a hang.

    While the count stands still, the worker's stacks are published, too.
    """
    previous = 0
    while not stopping.wait(INTERVAL_S):
        count = _count()
        stacks.publish(0 < count == previous)
        os.pwrite(descriptor, _RECORD.pack(count, SYSTEM.monotonic()), 0)
        previous = count


def _count() -> int:
    """Return how many collectives this process has begun in all its groups.

    That is 0 before the first collective, and after `destroy_process_group`.
    """
    c10d: Any = sys.modules["torch.distributed.distributed_c10d"]
    count = 0
    for group in list(c10d._world.pg_map):
        with contextlib.suppress(RuntimeError):  # a backend that doesn't count
            count += group._get_sequence_number_for_group()
    return count


def count_of(pid: int) -> int:
    """Return how many collectives a worker has begun, or 0 if it publishes no count. The agent calls this."""
    return _record_of(pid)[0]


def stacks_of(pid: int) -> str:
    """Return the stacks of a worker that begins no collectives. The agent calls this."""
    # An old record means that the worker's thread can't run, as some call holds the interpreter lock.
    return stacks.read(pid, SYSTEM.monotonic() - _record_of(pid)[1] >= SILENT_S)


def _record_of(pid: int) -> tuple[int, float]:
    """Return a worker's published count of collectives, and the monotonic time of that count; zeros if none."""
    record = processes.read_memory_file(pid, _FILE)
    return _RECORD.unpack(record) if record else (0, 0.0)
