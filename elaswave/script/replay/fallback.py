"""What follows a replay that has gone wrong: a new process that replays in another mode.

A new worker that has skipped steps and then fails, or differs from the others, is followed by one that replays all. A
resumed run starts again with all steps, and then with none. Workers leave the mode in the run folder for the processes
that the agent starts next; a process without a launcher executes its script anew.

An inspection misses some things, such as a variable inside a library, or a file's content. A worker that has replayed
all steps and still differs, has other data, or fails five times, exits with a message, and isn't replaced. A resumed
run that replays no step names what it may lack. If the code between loops fails, as when it loads a deleted file, the
run ends; `job.resume_epoch()` avoids that. A notebook can't restart itself.
"""

import multiprocessing
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from types import TracebackType
from typing import ClassVar, NoReturn

from elaswave.base.plugins import add_on
from elaswave.base.user_code import is_user_code
from elaswave.core.member import Member
from elaswave.core.restart import Request
from elaswave.errors import ConfigError, Differs, ElasWaveError, Faulty, Fenced, WorkersDiffer
from elaswave.launch import write_sandbox
from elaswave.launch.worker import arrival, exit_report, hidden_output
from elaswave.run.run_folder import has_begun
from elaswave.run.telling import tell_warning
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.replay.modes import MODE_VARIABLE, Mode, mark
from elaswave.script.replay.replay import Replay

STARTS_AGAIN = "starts again, to replay in another mode"
BETWEEN_LOOPS = (
    "elaswave: to reach training loop {number} of its checkpoint, a resumed run passes the script's code between the "
    "earlier loops, and that has failed. Begin at the checkpoint's epoch: "
    f"`for epoch in range(job.resume_epoch(), epochs):`, with {add_on().job_names} as `job`"
)
CANNOT_RESTART = (
    "elaswave: this has happened in the replay of a resumed run, which can't start again by itself here. "
    "--elasticity.script_state=replay replays all steps; --elasticity.script_state=off replays none"
)


class Fallback:
    """Handles a failed replay in one training, by ending this process so that a new one replays in another mode."""

    watching: ClassVar[Fallback | None] = None  # the one that handles uncaught errors

    def __init__(
        self, member: Member, workers: ActiveWorkers, replay: Replay, has_open_step: Callable[[], bool]
    ) -> None:
        """Save the working directory and environment, to restart the script if its replay of earlier steps fails."""
        self._member = member
        self._workers = workers
        self._replay = replay
        self._has_open_step = has_open_step
        self._handled: BaseException | None = None
        self._start_folder = _start_folder()
        self._start_environment = dict(os.environ)  # a replay may change both

    def watch(self) -> None:
        """Handle uncaught errors through `sys.excepthook`, which also covers a script without `with job:`."""
        Fallback.watching = self
        _install_excepthook()

    def close(self) -> None:
        """Stop handling uncaught errors."""
        if Fallback.watching is self:
            Fallback.watching = None

    def on_error(self, error: BaseException | None) -> None:
        """Handle the error that ends the script. If a replay in another mode may help, this process ends here."""
        replay = self._replay
        if error is None or error is self._handled or not _may_come_from_replay(error):
            return
        self._handled = error
        step = self._member.step
        where = f"in the replay of step {step + 1}" if self._has_open_step() else f"after step {step}"
        problem = f"{type(error).__name__}: {error}"
        if replay.is_resuming and replay.has_replayed and (self._workers.has_state or self._can_restart_job):
            if replay.mode is Mode.NONE or not replay.has_inherited:
                if not isinstance(error, ElasWaveError):
                    error.add_note(BETWEEN_LOOPS.format(number=self._workers.loop_index + 1))
            else:
                self.restart_job(f"the script has failed {where} ({problem})")
                error.add_note(CANNOT_RESTART)
        elif replay.mode is Mode.FEW and isinstance(error, Differs) and replay.num_skipped:
            self._exit_for_full_replay(f"a new worker that has skipped steps {error}".partition(". ")[0])
        elif replay.mode is Mode.FEW and replay.has_replayed and not isinstance(error, Differs):
            self._exit_for_full_replay(f"a new worker has failed {where} ({problem})")

    def _exit_for_full_replay(self, problem: str) -> None:
        """End this new worker, so that the next one replays all steps; the other workers go on.

        Returns if this process is no launcher's worker, or the mode can't be marked in the run folder.
        """
        if exit_report.is_worker() and mark(Mode.ALL):
            tell_warning(self._member.recorder, f"{problem}; from now on, new workers replay all steps")
            exit_report.exit_with(Fenced(STARTS_AGAIN))

    # -- a resumed run -------------------------------------------------------------------------------------------

    @property
    def _can_restart_job(self) -> bool:
        """Whether the job may restart, because no step has been committed since the workers were started."""
        request = self._member.restart.request
        return not has_begun(arrival.first_folder()) or (request is not None and not request.review)

    def restart_job(self, problem: str) -> None:
        """End this process, and restart a resumed run with the next replay mode: all steps, or else none.

        Returns if that is impossible.
        """
        mode = Mode(self._replay.mode + 1)
        how = "replays all steps" if mode is Mode.ALL else "replays no step: it gets the stored values only"
        message = f"{problem}. The run starts again, and {how}"
        if exit_report.is_worker():
            restart = self._member.restart
            restart.follow_others()
            view = self._member.view
            if self._can_restart_job and view is not None and mark(mode):
                ids = [*view.worker_ids()]
                request = Request(checkpoint="", old_workers=ids, num_workers=len(ids))
                if (earlier := restart.request) is not None:
                    request = replace(request, checkpoint=earlier.checkpoint, training=earlier.training)
                restart.ask(request)
                tell_warning(self._member.recorder, message)
                restart.end_process()
        elif _is_plain_script():
            tell_warning(self._member.recorder, message)
            self._execute_anew(mode)

    def _execute_anew(self, mode: Mode) -> NoReturn:
        """Replace this process by a new start of its script, which replays in `mode`."""
        self._member.recorder.close()
        for child in multiprocessing.active_children():
            child.kill()
        write_sandbox.end()
        hidden_output.show_output()
        with suppress(OSError):
            os.chdir(self._start_folder)
        os.execve(sys.executable, sys.orig_argv, self._start_environment | {MODE_VARIABLE: str(mode.value)})


def _may_come_from_replay(error: BaseException) -> bool:
    """Return whether a wrong replay may have caused an error.

    That holds for the script's errors, and for those errors of the job that say that the script misbehaves.
    """
    if isinstance(error, ElasWaveError):
        return isinstance(error, Differs | ConfigError) and not isinstance(error, Faulty | WorkersDiffer)
    return isinstance(error, Exception)


def _start_folder() -> str:
    """Return the working directory from which `sys.argv[0]` leads to the script, which may have changed directory."""
    path = getattr(sys.modules["__main__"], "__file__", None) or ""
    folder = path.removesuffix(f"/{sys.argv[0]}") if sys.argv else path
    return folder if folder != path else os.getcwd()


def _is_plain_script() -> bool:
    """Return whether executing this process anew repeats the script and nothing else, unlike in a notebook or test."""
    path = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    return path.suffix == ".py" and is_user_code(str(path)) and not sys.flags.interactive


@cache
def _install_excepthook() -> None:
    sys.excepthook = partial(_on_uncaught_error, sys.excepthook)


def _on_uncaught_error(
    show: Callable[..., object], kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """Act as `sys.excepthook`: let a failed replay of earlier steps restart the process, or else `show` the error."""
    if Fallback.watching is not None:
        Fallback.watching.on_error(error)
    show(kind, error, trace)
