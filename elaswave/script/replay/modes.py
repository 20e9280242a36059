"""Chooses which steps a replay runs. Marks in the run folder ask for another mode; see `fallback`."""

import os
from enum import IntEnum

from elaswave.base import patient_reads
from elaswave.base.files import write_file
from elaswave.config import ScriptState
from elaswave.launch.worker import arrival
from elaswave.run.run_folder import REPLAY_ALL_FILE, REPLAY_NONE_FILE

MODE_VARIABLE = "ELASWAVE_REPLAY_MODE"  # for the next start of a process without a launcher


class Mode(IntEnum):
    """The modes of a replay, named by which steps it runs, in the order in which they are tried."""

    FEW = 0
    ALL = 1
    NONE = 2  # only for the steps before a checkpoint


_MARKS = {Mode.ALL: REPLAY_ALL_FILE, Mode.NONE: REPLAY_NONE_FILE}


def requested_mode() -> Mode:
    """Return the mode that failed replays of this job have asked for; `FEW` if none has failed."""
    marked = filter(_is_marked, _MARKS)
    return max([Mode(int(os.environ.get(MODE_VARIABLE, "0"))), *marked])


def mode_for(setting: ScriptState, *, is_resuming: bool) -> Mode:
    """Return the mode for a replay that is about to begin."""
    mode = requested_mode()
    if mode is Mode.NONE and not is_resuming:  # the journal begins at the checkpoint
        mode = Mode.ALL if _is_marked(Mode.ALL) else Mode.FEW
    can_skip = setting is ScriptState.SHARE and arrival.EVERY_OPERATION not in os.environ
    return mode if can_skip else max(mode, Mode.ALL)


def are_skips_doubtful() -> bool:
    """Return whether a replay with the skips of this job has gone wrong."""
    return _is_marked(Mode.ALL) or requested_mode() is Mode.ALL


def _is_marked(mode: Mode) -> bool:
    folder = arrival.first_folder()
    return folder is not None and patient_reads.wait_out(lambda: patient_reads.exists(folder / _MARKS[mode]))


def mark(mode: Mode) -> bool:
    """Ask later processes to replay in `mode`, by a file in the run folder, and return whether that has worked."""
    folder = arrival.first_folder()
    try:
        if folder is not None:
            write_file(folder / _MARKS[mode], "")
            if mode is Mode.NONE:
                (folder / _MARKS[Mode.ALL]).unlink(missing_ok=True)
    except OSError:
        return False
    return folder is not None
