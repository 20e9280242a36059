"""How a worker's process comes into its job: with the initial workers, or later."""

import os
from collections.abc import Callable
from pathlib import Path

from elaswave.launch.launch_settings import RANKS_PENDING
from elaswave.launch.worker import hidden_output, sandbox_hooks, successor
from elaswave.launch.worker.exit_report import ERROR_FILE, is_worker
from elaswave.launch.worker.status import this_worker
from elaswave.run.run_folder import current_run_folder, has_begun, of_first_training

SPARE = "ELASWAVE_SPARE"
WORKERS = "ELASWAVE_WORKERS"  # that the job starts with, as its nodes have agreed
EVERY_OPERATION = "ELASWAVE_REPLAY_EVERY_OPERATION"  # a replay runs all steps, and computes a batch in each
ALL_RESTART = "ELASWAVE_ALL_RESTART"  # 1: the processes before this one had a process group of their own, and no job
POLL_S = 0.05

hidden_variables: dict[str, str] = {}  # of the launcher, which frameworks must not find in the environment
is_size_declared = False  # this process has no launcher, but does the work of several workers and reports their number
on_join: Callable[[], None] = lambda: None  # noqa: E731 (called when this process joins a job)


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


def job_paths() -> list[str]:
    """Return the beginnings of the paths that elaswave writes, also from within the write sandbox."""
    error_file = os.environ.get(ERROR_FILE, os.devnull)
    paths = [first_folder(), None if error_file == os.devnull else os.path.dirname(error_file)]
    return [str(path) for path in paths if path]


def hide_output_if_late() -> None:
    """Hide this worker's output until it takes part, if it comes late. The write sandbox does so itself."""
    if is_worker() and is_late():
        hidden_output.hide_output()


def take_part() -> None:
    """Leave the write sandbox if this process is in it, and show the output, as this worker has a rank now."""
    sandbox_hooks.active.end()
    hidden_output.show_output()


def take_over() -> None:
    """Leave the write sandbox if this spare has got its rank before the first step: it is then an initial worker."""
    if not has_begun(first_folder()) and not this_worker.is_replaying:
        take_part()
