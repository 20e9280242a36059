"""Gives a job the status 1 if a result is lost or may be wrong, although its training can go on."""

import os
from contextlib import suppress

from elaswave.base.files import write_file
from elaswave.base.log import warn_once, worker_log
from elaswave.launch.worker.status import failures_at_exit, this_worker
from elaswave.run.run_folder import current_run_folder

LEFT_OUT_FILE = "left_out"  # in the run folder


def note_left_out(text: str) -> None:
    """Warn that a result of the script is lost or may be wrong, and let the job end with status 1.

    The training goes on. A file tells the workers that finish it, as this one may be gone by then.
    """
    warn_once(worker_log, text)
    if this_worker.has_finished or (folder := current_run_folder()) is None:
        failures_at_exit[os.getpid()] = text
    else:
        with suppress(OSError):
            write_file(folder / LEFT_OUT_FILE, text)
