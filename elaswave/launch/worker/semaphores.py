"""Removes the semaphores of `multiprocessing` that a killed worker has left, as of tqdm's lock or a loader's queues.

They are files in shared memory. Python's resource tracker would remove them, but it is killed with the worker.
"""

import multiprocessing
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from elaswave.base.patches import Patch

SEMAPHORE_NAMES = Patch(
    name="semaphore-names",
    reads=("multiprocessing.process:BaseProcess._config",),
    reason="The semaphores of `multiprocessing` are named after their worker, so that the agent can remove them.",
    tested="python",
    switch="Call `multiprocessing.set_start_method('fork')`, with which semaphores have no lasting names.",
)

FOLDER = Path("/dev/shm")


def name_after_worker() -> None:
    """Put this process's id into the names of the semaphores that it and its children make from now on."""
    SEMAPHORE_NAMES.check()
    process: Any = multiprocessing.current_process()
    process._config["semprefix"] = f"/{_prefix_of(os.getpid())}"


def remove(worker_pid: int) -> None:
    """Remove the semaphores of a worker that has ended with all its children."""
    for path in FOLDER.glob(f"sem.{_prefix_of(worker_pid)}-*"):
        with suppress(OSError):
            path.unlink()


def _prefix_of(pid: int) -> str:
    return f"elaswave-{os.stat('/proc/self/ns/pid').st_ino}-{pid}"  # containers may share the folder
