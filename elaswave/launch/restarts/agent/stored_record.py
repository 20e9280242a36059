"""Keeps the record of a script's checkpoints in the run folder, for other nodes and for a job that Slurm requeues.

Only the scheduler's word makes a job the successor of another: a user who repeats a command may want to start over.
"""

import hashlib
import json
import os
from collections.abc import Sequence
from pathlib import Path

from elaswave.base import outages, patient_reads
from elaswave.base.background_writes import background
from elaswave.base.files import write_file
from elaswave.control.protocol.codec import from_json, to_json
from elaswave.errors import ProtocolError
from elaswave.launch.restarts import resumes
from elaswave.launch.restarts.resumes import ResumeRecord
from elaswave.run.run_folder import current_run_folder


def _file_name(words: Sequence[str]) -> str:
    """Return the name of the record's file for this command, as one job of Slurm may run several commands."""
    digest = hashlib.sha256(json.dumps([os.environ.get("SLURM_JOB_ID"), *words]).encode()).hexdigest()
    return f"resume-{digest[:12]}.json"


def store(words: Sequence[str], record: ResumeRecord) -> None:
    """Write the record of a script's checkpoints to the run folder, in the background; `words` are its command.

    Other nodes read it there, and so does a job that Slurm has requeued.
    """
    if (folder := current_run_folder()) is not None:
        path = folder / _file_name(words)
        background.write(path, lambda: write_file(path, json.dumps(to_json(record))), retries=True)


def _read(path: Path) -> ResumeRecord | None:
    """Return the record in a file, or None if it is missing or invalid; an outage of the storage raises OSError."""
    try:
        return from_json(ResumeRecord, json.loads(path.read_text()))
    except ValueError, ProtocolError:
        return None
    except OSError as error:
        if error.errno in patient_reads.OUTAGE_ERRORS:
            raise
        return None


def of_this_run(words: Sequence[str]) -> ResumeRecord | None:
    """Return the record of checkpoints that this run has stored for the command `words`; None if there is none."""
    folder = current_run_folder()
    return None if folder is None else outages.attempt(lambda: _read(folder / _file_name(words)), None)


def first_record(words: Sequence[str]) -> ResumeRecord:
    """Return the record of steps and checkpoints with which the job of the command `words` begins.

    It is empty, unless Slurm has requeued the job.
    """
    folder = current_run_folder()
    if folder is None or "SLURM_JOB_ID" not in os.environ or os.environ.get("SLURM_RESTART_COUNT", "0") == "0":
        return ResumeRecord()
    try:
        return patient_reads.wait_out(
            lambda: _newest_before(folder, _file_name(words))
        )  # or the script would start over
    except PermissionError:
        return ResumeRecord()


def _newest_before(folder: Path, file_name: str) -> ResumeRecord:
    """Return the newest record of the earlier runs, prepared for the next start.

    This run's folder is left out: a node that joins late learns of this run from the others.
    """
    earlier = (run / file_name for run in folder.parent.iterdir() if run.resolve() != folder.resolve())
    records = map(resumes.for_next_start, filter(None, map(_read, earlier)))
    return max(records, key=lambda record: record.order, default=ResumeRecord())
