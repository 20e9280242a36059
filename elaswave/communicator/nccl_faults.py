"""The record of NCCL's crashes and wrong results in a run, which outlives all workers.

Each fault is an empty file in the run folder, as a signal handler can create one. A crash's name ends with the
number of workers that the job had.

Crashes on several nodes add up only if these share the run folder. A fatal signal prints the Python stacks of all
threads to the worker's log, and once NCCL has begun to form, also the native stack. A crash is NCCL's if that stack
passes through NCCL, or through torch's process group for it.

Each time NCCL has formed, its first two steps are checked before an update counts. Later steps pay nothing.

- If NCCL gives wrong results in these steps, the job repeats the work on the built-in transport, and keeps that
  transport for the rest of the run.
- If NCCL hangs in these steps, the job counts an error after a quarter of `elasticity.collective_timeout_s`.
- If NCCL crashes at any time, and the state is lost, the job restarts from its newest checkpoint, or else from its
  beginning. Under torchrun, that needs `--max-restarts`.
- If NCCL has crashed more than half of the workers since it last passed the check, the job keeps the built-in transport
  for the rest of the run.
"""

import os
import shutil
from fractions import Fraction
from functools import partial
from pathlib import Path

from elaswave.base import outages, stacks
from elaswave.base.background_writes import background
from elaswave.run.run_folder import NCCL_FAULTS_FOLDER, of_first_training

WRONG_RESULTS = "wrong-results"
SEPARATOR = "-of-"


class NcclFaults:
    """Records faults of NCCL, and tells whether they rule it out. Without a run folder it knows of none."""

    def __init__(self, run_folder: Path | None) -> None:
        self._folder = None if run_folder is None else of_first_training(run_folder) / NCCL_FAULTS_FOLDER

    def watch_for_crash(self, worker_id: str, num_workers: int) -> None:
        """Have a fault recorded if this worker gets a fatal signal inside NCCL, from now on."""
        if self._folder is not None:
            stacks.mark_crash_in("nccl", self._folder / f"crash-{worker_id}{SEPARATOR}{num_workers}")

    def note_wrong_results(self) -> None:
        if self._folder is not None:
            background.write(self._folder, partial(_create, self._folder / WRONG_RESULTS))

    def forget(self) -> None:
        """Remove the record, as NCCL has worked since."""
        if self._folder is not None:
            background.write(self._folder, partial(shutil.rmtree, self._folder), waits=False)

    def has_crashed(self) -> bool:
        """Return whether some worker has crashed inside NCCL since it last worked."""
        return _crashed_share(self._names()) > 0

    def why_ruled_out(self) -> str:
        """Return why the run must not use NCCL any more; empty if it may.

        Crashes count once they add up to most of the workers: a few are more likely due to their hardware.
        """
        names = self._names()
        if WRONG_RESULTS in names:
            return "it has given wrong results"
        return "most workers have crashed inside it" if 2 * _crashed_share(names) > 1 else ""

    def _names(self) -> list[str]:
        """Return the names of the files that record faults; none if their folder can't be read."""
        return [] if self._folder is None else outages.attempt(partial(os.listdir, self._folder), list[str]())


def _create(path: Path) -> None:
    path.parent.mkdir(exist_ok=True)
    path.touch()


def _crashed_share(names: list[str]) -> Fraction:
    """Return the fraction of the workers that have crashed: each file named `...-of-N` counts as 1/N."""
    sizes = (name.rpartition(SEPARATOR)[2] for name in names)
    return sum((Fraction(1, int(size)) for size in sizes if size.isdecimal() and int(size)), Fraction())
