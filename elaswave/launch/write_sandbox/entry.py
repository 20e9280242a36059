"""Which workers enter the write sandbox, and when: those that repeat a script's code after other workers."""

import os
import time

from elaswave.base.clock import Deadline
from elaswave.errors import DeadlineExceeded
from elaswave.launch import write_sandbox
from elaswave.launch.launch_settings import OWN_PROCESSES, elasticity_of
from elaswave.launch.worker import successor
from elaswave.launch.worker.arrival import (
    ALL_RESTART,
    POLL_S,
    first_folder,
    initial_workers,
    is_late,
    job_paths,
    starts_as_main,
)
from elaswave.launch.worker.exit_report import exit_or_raise, is_worker
from elaswave.run.run_folder import BEGAN_FILE, has_begun

_arrived_pid = 0  # the process that has called `sandbox_if_late`


def sandbox_if_late() -> None:
    """Redirect this process's file writes into the write sandbox if it is a spare or a replacement.

    Such a process repeats code that other workers have run, and must not overwrite their files. Every worker also
    begins to record which files the training changes.

    Call this before the script's first line. A script that isn't elastic gets neither: all its processes restart
    together.
    """
    global _arrived_pid
    _arrived_pid = os.getpid()
    successor.begin_setup(0)  # of the script's first training
    _watch_files()
    if is_worker() and not _starts_anew() and is_late():
        folder = first_folder()
        write_sandbox.begin(job_paths(), folder and folder / BEGAN_FILE, _first_step_timeout_s())


def sandbox_if_successor() -> None:
    """Enter the write sandbox if this process replaces the main worker, so that its setup overwrites no files.

    That is needed where a supervisor or a shell script has started it, as they don't sandbox it. Any other process only
    begins to record which files the training changes.
    """
    if successor.is_successor() and _arrived_pid != os.getpid():
        sandbox_if_late()
    else:
        _watch_files()


def _watch_files() -> None:
    """Turn on the file history, by which a new worker's setup sees files as they were before the training.

    Scripts whose processes all restart together don't get it.
    """
    if is_worker() and not _starts_anew() and (folder := first_folder()) is not None:
        write_sandbox.file_history.watch(folder, job_paths(), is_main=starts_as_main() or initial_workers() == 1)


def _starts_anew() -> bool:
    """Return whether all processes of the script start together, so that none repeats what others have done."""
    return bool(os.environ.get(OWN_PROCESSES) or os.environ.get(ALL_RESTART))


def _first_step_timeout_s() -> float:
    """Return how long the initial workers may take to come, to get ready, and to compute a step."""
    settings = elasticity_of({}, os.environ)
    return settings.wait_for_workers_s + settings.start_timeout_s + settings.collective_timeout_s


def wait_for_first_step() -> None:
    """Wait in the write sandbox for the job's first step, so that the initial workers create what the script needs.

    They may not expect another process to do so. Ends this process if they take too long.
    """
    folder = first_folder()
    if folder is None or has_begun(folder) or not write_sandbox.is_sandboxed():
        return
    deadline = Deadline(_first_step_timeout_s())
    while not has_begun(folder):
        if deadline.passed():
            problem = f"this spare has waited {deadline.timeout_s:g} s for the first step of the job"
            exit_or_raise(
                DeadlineExceeded(f"{problem}; if the script needs that long, raise elasticity.start_timeout_s")
            )
        time.sleep(POLL_S)
