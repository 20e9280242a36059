"""How the worker of a script that doesn't import elaswave tells its agent what the script does: by a mark.

The first mark is in its mailbox before the script's first line, and says that the script keeps its own processes.
Others follow when it creates a process group, and as soon as it uses an elastic class. The agent keeps a record of them
in the run folder, for the last words of `elaswave run` and for Slurm's requeues.
"""

import os
from enum import StrEnum
from importlib import import_module
from pathlib import Path

from elaswave.base.background_writes import background
from elaswave.launch import mailbox
from elaswave.launch.launch_settings import checkpoint_setting
from elaswave.launch.mailbox import Mailbox, Topic
from elaswave.launch.worker import caught_refusals
from elaswave.launch.worker.status import this_worker
from elaswave.run import run_folder

FOLDER = "processes"  # of the record, in the run folder
GROUP = "has created a process group"  # the text of a worker's file there
ELASTIC = ".elastic"  # the suffix of its name
OWN_MARK = "ELASWAVE_WORKER_MARK"  # set in a worker while its script keeps its processes


class Mark(StrEnum):
    PLAIN = "plain"
    GROUP = "group"
    ELASTIC = "elastic"


# -- in the worker ---------------------------------------------------------------------------------------------


def create() -> None:
    """Note that this worker's script doesn't import elaswave, and tell the agent that it isn't elastic so far.

    The agent then restarts all processes after a failure, unless the script later uses an elastic class.
    """
    this_worker.is_unedited = True
    caught_refusals.watch()
    if mailbox.post(Topic.MARK, Mark.PLAIN):
        os.environ[OWN_MARK] = "1"


def is_plain() -> bool:
    """Return whether this worker's script has used nothing elastic so far."""
    return OWN_MARK in os.environ and this_worker.epoch < 0  # the epoch is -1 until the worker joins a job


def note_group() -> bool:
    """Tell the agent that the script creates a process group; return whether that could be noted."""
    return OWN_MARK in os.environ and mailbox.post(Topic.MARK, Mark.GROUP)


def note_elastic() -> None:
    """Tell the agent, once, that the script has used an elastic class, so that its workers are replaced singly.

    From here on the script may fall back, which would ignore a checkpoint. So each worker looks for one now, long
    before one of them reads it.
    """
    if os.environ.pop(OWN_MARK, ""):
        mailbox.post(Topic.MARK, Mark.ELASTIC)
        may_resume = import_module("elaswave.state.checkpoint.folders").may_resume(
            checkpoint_setting("resume"), checkpoint_setting("folder"), run_folder.current_run_folder()
        )
        this_worker.note_origin(is_checkpoint=may_resume)


# -- in its agent ----------------------------------------------------------------------------------------------


class Marks:
    """The marks that one worker has posted, as its agent reads them."""

    def __init__(self, worker_id: str, worker_mailbox: Mailbox) -> None:
        self._worker_id = worker_id
        self._mailbox = worker_mailbox
        self._recorded: set[str] = set()

    @property
    def _posted(self) -> set[str]:
        """All that the worker has reported of its script: that it has begun, created a group, or become elastic."""
        return set(self._mailbox.facts(Topic.MARK))

    @property
    def has_become_elastic(self) -> bool:
        return Mark.ELASTIC in self._posted

    @property
    def keeps_processes(self) -> bool:
        """Whether the worker's script has begun, and uses nothing elastic so far."""
        posted = self._posted
        return bool(posted) and Mark.ELASTIC not in posted

    @property
    def creates_group(self) -> bool:
        posted = self._posted
        return Mark.GROUP in posted and Mark.ELASTIC not in posted

    def record(self) -> None:
        """Write to the run folder whether the worker's script has created a process group or become elastic.

        `elaswave run` and Slurm's requeues read that later. It is written when it changes, as soon as the storage
        allows.
        """
        posted = self._posted
        if posted == self._recorded or (folder := run_folder.current_run_folder()) is None:
            return
        self._recorded = posted
        path = folder / FOLDER / self._worker_id

        def write() -> None:
            path.parent.mkdir(exist_ok=True)
            is_elastic = Mark.ELASTIC in posted
            path.with_suffix(ELASTIC * is_elastic).write_text(GROUP * (Mark.GROUP in posted))
            if is_elastic:
                path.unlink(missing_ok=True)

        background.write(path, write, retries=True)


# -- in the record ---------------------------------------------------------------------------------------------


def any_keeps_processes(folder: Path) -> bool:
    """Return whether the run in `folder` has had a worker whose unedited script never became elastic."""
    return any(mark.suffix != ELASTIC for mark in (folder / FOLDER).glob("*"))


def have_run_alone(folder: Path) -> bool:
    """Return whether the processes of a run have run without a job, and without a process group."""
    marks = list((folder / FOLDER).glob("*"))
    is_plain_run = bool(marks) and not run_folder.has_begun(folder)
    # A worker's file has a suffix if it has become elastic, and content if it has created a process group.
    return is_plain_run and not any(mark.suffix == ELASTIC or mark.read_text() for mark in marks)


def describe_end(folder: Path) -> str:
    """Return the last line for a run in which no worker has joined a job; empty if that is an error."""
    marks = list((folder / FOLDER).glob("*"))
    # Each worker of an unedited script has a file, which is empty unless it has created a process group.
    if any(mark.read_text() for mark in marks):
        return "finished"
    return "finished; each process has run the whole script on its own, see docs/unedited.md" if marks else ""
