"""How a worker's process comes into its job: with the initial workers, or later, and then in the write sandbox."""

import os
import time
from pathlib import Path

from elaswave.base.clock import Deadline
from elaswave.errors import DeadlineExceeded
from elaswave.launch import write_sandbox
from elaswave.launch.launch_settings import OWN_PROCESSES, RANKS_PENDING, elasticity_of
from elaswave.launch.worker import successor
from elaswave.launch.worker.exit_report import ERROR_FILE, exit_or_raise, is_worker, this_worker
from elaswave.run.run_folder import BEGAN_FILE, current_run_folder, has_begun, of_first_training

SPARE = "ELASWAVE_SPARE"
WORKERS = "ELASWAVE_WORKERS"  # that the job starts with, as its nodes have agreed
EVERY_OPERATION = "ELASWAVE_REPLAY_EVERY_OPERATION"  # a replay runs all steps, and computes a batch in each
ALL_RESTART = "ELASWAVE_ALL_RESTART"  # 1: the processes before this one had a process group of their own, and no job
POLL_S = 0.05

hidden_variables: dict[str, str] = {}  # of the launcher, which frameworks must not find in the environment
is_size_declared = False  # this process has no launcher, but does the work of several workers and reports their number
_arrived_pid = 0  # the process that has called `sandbox_if_late`


def is_spare() -> bool:
    return os.environ.get(SPARE) == "1"


def initial_workers() -> int:
    """Return how many workers the job starts with; this sets the size of a step, which never changes."""
    return int(os.environ.get(WORKERS) or hidden_variables.get("WORLD_SIZE") or os.environ.get("WORLD_SIZE", "1"))


def launched_workers() -> int:
    """Return how many workers the launcher has started, where its variables are hidden from a framework; else 0.

    They are fewer than the script's ranks if it has asked for more.
    """
    return int(hidden_variables.get("WORLD_SIZE", "0"))


def has_one_node() -> bool:
    """Return whether the job is limited to one node.

    Call this only where the launcher's variables are hidden from a framework.
    """
    return RANKS_PENDING not in os.environ and hidden_variables.get("GROUP_WORLD_SIZE", "1") == "1"


def first_folder() -> Path | None:
    """Return the run folder of the script's first training; None without a run folder."""
    folder = current_run_folder()
    return None if folder is None else of_first_training(folder)


def is_late() -> bool:
    """Return whether this process is a spare, or its job has begun.

    Other workers then run the script's code before this process, and have done or will do all that it does.
    """
    return is_spare() or has_begun(first_folder())


def starts_as_main() -> bool:
    """Return whether this process is the main worker until it has joined its job.

    That holds for the initial rank 0 and for a process started to replace it, but not for spares or late workers.
    """
    is_first_rank = os.environ.get("RANK", hidden_variables.get("RANK", "0")) == "0"
    return successor.is_successor() or (is_first_rank and not is_late())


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


def job_paths() -> list[str]:
    """Return the beginnings of the paths that elaswave writes, also from within the write sandbox."""
    error_file = os.environ.get(ERROR_FILE, os.devnull)
    paths = [first_folder(), None if error_file == os.devnull else os.path.dirname(error_file)]
    return [str(path) for path in paths if path]


def sandbox_if_late() -> None:
    """Put this process into the write sandbox if it comes late, and turn the file history on.

    Call this before the script's first line. A script that keeps its own processes gets neither: it starts anew, as a
    whole.
    """
    global _arrived_pid
    _arrived_pid = os.getpid()
    successor.begin_setup(0)  # of the script's first training
    _watch_files()
    if is_worker() and not _starts_anew() and is_late():
        folder = first_folder()
        write_sandbox.begin(job_paths(), folder and folder / BEGAN_FILE, _first_step_timeout_s())


def take_over() -> None:
    """Leave the write sandbox if this spare has got its rank before the first step: it is then an initial worker."""
    if not has_begun(first_folder()) and not this_worker.is_replaying:
        write_sandbox.end()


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
