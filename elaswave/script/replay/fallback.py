"""What follows a replay that has gone wrong: a new process that replays in another mode.

A new worker that has skipped steps and then fails, or differs from the others, is followed by one that replays all. A
resumed run starts again with all steps, and then with none. Workers leave the mode in the run folder for the processes
that the agent starts next; a process without a launcher executes its script anew.
"""

import multiprocessing
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum
from functools import cache, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn

from elaswave.base import patient_reads
from elaswave.base.files import write_file
from elaswave.base.log import worker_log
from elaswave.base.user_code import is_user_code
from elaswave.config import ScriptState
from elaswave.core.restart import Request
from elaswave.errors import ConfigError, Differs, ElasWaveError, Faulty, Fenced, WorkersDiffer
from elaswave.launch import seal
from elaswave.launch.worker import arrival, exit_report
from elaswave.run.event_fields import Error
from elaswave.run.run_folder import REPLAY_ALL_FILE, REPLAY_NONE_FILE, has_begun

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

MODE_VARIABLE = "ELASWAVE_REPLAY_MODE"  # for the next start of a process without a launcher
STARTS_AGAIN = "starts again, to replay in another mode"
BETWEEN_LOOPS = (
    "elaswave: to reach training loop {number} of its checkpoint, a resumed run passes the script's code between the "
    "earlier loops, and that has failed. Begin at the checkpoint's epoch: "
    "`for epoch in range(job.resume_epoch(), epochs):`, with `accelerator.job` or `fabric.job` as `job`"
)
CANNOT_RESTART = (
    "elaswave: this has happened in the replay of a resumed run, which can't start again by itself here. "
    "--elasticity.script_state=replay replays all steps; --elasticity.script_state=off replays none"
)


class Mode(IntEnum):
    """Which steps a replay runs; in the order in which they are tried."""

    FEW = 0
    ALL = 1
    NONE = 2  # only for the steps before a checkpoint


_MARKS = {Mode.ALL: REPLAY_ALL_FILE, Mode.NONE: REPLAY_NONE_FILE}


def requested_mode() -> Mode:
    """The one that failed replays of this job have asked for."""
    marked = filter(_is_marked, _MARKS)
    return max([Mode(int(os.environ.get(MODE_VARIABLE, "0"))), *marked])


def mode_for(setting: ScriptState, *, is_resuming: bool) -> Mode:
    """The mode of a replay that begins now."""
    mode = requested_mode()
    if mode is Mode.NONE and not is_resuming:  # the journal begins at the checkpoint
        mode = Mode.ALL if _is_marked(Mode.ALL) else Mode.FEW
    can_skip = setting is ScriptState.SHARE and arrival.EVERY_OPERATION not in os.environ
    return mode if can_skip else max(mode, Mode.ALL)


def are_skips_doubtful() -> bool:
    """Whether a replay with the skips of this job has gone wrong."""
    return _is_marked(Mode.ALL) or requested_mode() is Mode.ALL


def _is_marked(mode: Mode) -> bool:
    folder = arrival.first_folder()
    return folder is not None and patient_reads.wait_out(lambda: patient_reads.exists(folder / _MARKS[mode]))


def _mark(mode: Mode) -> bool:
    folder = arrival.first_folder()
    try:
        if folder is not None:
            write_file(folder / _MARKS[mode], "")
            if mode is Mode.NONE:
                (folder / _MARKS[Mode.ALL]).unlink(missing_ok=True)
    except OSError:
        return False
    return folder is not None


class Fallback:
    """One training's part."""

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._member = loop.member
        self._handled: BaseException | None = None
        self._start_folder = _start_folder()
        self._start_environment = dict(os.environ)  # a replay may change both

    def watch(self) -> None:
        """Also handle the errors of a script without `with job:`."""
        global _watching
        _watching = self
        _install_excepthook()

    def close(self) -> None:
        global _watching
        if _watching is self:
            _watching = None

    def on_error(self, error: BaseException | None) -> None:
        """The script ends with an error. If another replay may help, this process ends here."""
        loop = self._loop
        replay = loop.replay
        if error is None or error is self._handled or not _may_come_from_replay(error):
            return
        self._handled = error
        step = self._member.step
        where = f"after step {step}" if loop.present_step is None else f"in the replay of step {step + 1}"
        problem = f"{type(error).__name__}: {error}"
        if replay.is_resuming and replay.has_replayed and (loop.workers.has_state or self._can_restart_job):
            if replay.mode is Mode.NONE or not replay.has_inherited:
                if not isinstance(error, ElasWaveError):
                    error.add_note(BETWEEN_LOOPS.format(number=loop.workers.loop_index + 1))
            else:
                self.restart_job(f"the script has failed {where} ({problem})")
                error.add_note(CANNOT_RESTART)
        elif replay.mode is Mode.FEW and isinstance(error, Differs) and replay.num_skipped:
            self._give_way(f"a new worker that has skipped steps {error}".partition(". ")[0])
        elif replay.mode is Mode.FEW and replay.has_replayed and not isinstance(error, Differs):
            self._give_way(f"a new worker has failed {where} ({problem})")

    def _give_way(self, problem: str) -> None:
        """The others go on."""
        if exit_report.is_worker() and _mark(Mode.ALL):
            self._tell(f"{problem}; from now on, new workers replay all steps")
            exit_report.exit_with(Fenced(STARTS_AGAIN))

    # -- a resumed run -------------------------------------------------------------------------------------------

    @property
    def _can_restart_job(self) -> bool:
        """Whether no step has been committed since the workers were started."""
        request = self._member.restart.request
        return not has_begun(arrival.first_folder()) or (request is not None and not request.review)

    def restart_job(self, problem: str) -> None:
        """End this process, for one with the next mode; returns if none can be started."""
        mode = Mode(self._loop.replay.mode + 1)
        how = "replays all steps" if mode is Mode.ALL else "replays no step: it gets the stored values only"
        message = f"{problem}. The run starts again, and {how}"
        if exit_report.is_worker():
            restart = self._member.restart
            restart.follow_others()
            view = self._member.view
            if self._can_restart_job and view is not None and _mark(mode):
                ids = [*view.worker_ids()]
                request = Request(checkpoint="", old_workers=ids, num_workers=len(ids))
                if (earlier := restart.request) is not None:
                    request = replace(request, checkpoint=earlier.checkpoint, training=earlier.training)
                restart.ask(request)
                self._tell(message)
                restart.end_process()
        elif _is_plain_script():
            self._tell(message)
            self._execute_anew(mode)

    def _tell(self, message: str) -> None:
        self._member.recorder.emit(Error, message=message)
        worker_log.warning(message)

    def _execute_anew(self, mode: Mode) -> NoReturn:
        self._member.recorder.close()
        for child in multiprocessing.active_children():
            child.kill()
        seal.end()
        seal.show_output()
        with suppress(OSError):
            os.chdir(self._start_folder)
        os.execve(sys.executable, sys.orig_argv, self._start_environment | {MODE_VARIABLE: str(mode.value)})


def _may_come_from_replay(error: BaseException) -> bool:
    """The script's errors may; of the job's, those that say that the script does something else than it should."""
    if isinstance(error, ElasWaveError):
        return isinstance(error, Differs | ConfigError) and not isinstance(error, Faulty | WorkersDiffer)
    return isinstance(error, Exception)


def _start_folder() -> str:
    """The working directory in which the path of the script leads to it: the script may have left that."""
    path = getattr(sys.modules["__main__"], "__file__", None) or ""
    folder = path.removesuffix(f"/{sys.argv[0]}") if sys.argv else path
    return folder if folder != path else os.getcwd()


def _is_plain_script() -> bool:
    """Whether to execute this process anew repeats the script, and nothing else: not so in a notebook or a test."""
    path = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    return path.suffix == ".py" and is_user_code(str(path)) and not sys.flags.interactive


_watching: Fallback | None = None


@cache
def _install_excepthook() -> None:
    sys.excepthook = partial(_on_uncaught_error, sys.excepthook)


def _on_uncaught_error(
    show: Callable[..., object], kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    if _watching is not None:
        _watching.on_error(error)
    show(kind, error, trace)
