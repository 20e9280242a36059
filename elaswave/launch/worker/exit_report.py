"""A worker's end: how far it was in the job, its error report, and the exit status that decides on a restart.

The report goes to the worker's mailbox, so it also arrives before the worker has joined the job. The agent reads it,
and shows an error that all workers hit only once. torchrun's error file gets a copy.
"""

import contextlib
import io
import json
import os
import sys
import traceback
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from elaswave import errors
from elaswave.base import outages, redaction
from elaswave.base.clock import SYSTEM
from elaswave.base.files import write_result
from elaswave.launch import bootstrap, mailbox
from elaswave.launch.mailbox import Mailbox, Topic
from elaswave.launch.worker import hidden_output
from elaswave.launch.worker.refusal_text import refusal_text
from elaswave.launch.worker.status import WorkerStatus, this_worker

ERROR_FILE = "TORCHELASTIC_ERROR_FILE"  # torchrun's variable that names a worker's error file
NODE_SOCKET = "ELASWAVE_NODE_SOCKET"
TEXT_MAX = 2000
TRACE_MAX = 20_000
_LASTING_ERRORS = errors.ConfigError | errors.RefusedError | errors.AuthenticationError | errors.LaunchError
_LASTING_ERRORS |= errors.Unrecoverable | errors.CorruptState | errors.NumericsError
"""Errors that a restarted worker would hit again: a wrong setting, a job that refuses this worker or has failed, lost
or corrupt state, a gradient beyond the range of exact sums."""
_EXIT_STATUSES = (
    (errors.Dismissed, 0),
    (errors.Fenced, bootstrap.EXIT_FENCED),
    (errors.Differs, bootstrap.EXIT_DIFFERS),
    (_LASTING_ERRORS, bootstrap.EXIT_REFUSED),
)


def exit_status_of(error: BaseException) -> int | None:
    """Return the exit status of a worker that ends with `error`; None if the error doesn't decide about a restart."""
    if this_worker.is_replaying and isinstance(error, errors.ConfigError):
        return bootstrap.EXIT_DIFFERS  # the other workers have run this code without the error
    return next((status for kind, status in _EXIT_STATUSES if isinstance(error, kind)), None)


on_uncaught_error: Callable[[BaseException], None] | None = None  # the last chance to save a training


@dataclass(slots=True, kw_only=True)
class ExitReport(WorkerStatus):
    error: str  # the last line of the traceback; for an ElasWave error, only the message
    trace: str = ""  # the whole traceback; empty for an ElasWave error, whose message says what to do
    refused: bool = False  # the script asks for something that is not elastic, early enough to fall back
    is_faulty: bool = False  # its processor computes wrong results
    failed_at: float = 0.0  # wall time at which it was sent


def is_worker() -> bool:
    """Return whether this process is a worker, and not a child process of one."""
    return NODE_SOCKET in os.environ and bootstrap.is_worker_itself()


def install() -> None:
    """Make a worker report the script's uncaught errors to its agent; do nothing in any other process."""
    if is_worker():
        report_uncaught_errors()


def report_uncaught_errors() -> None:
    """Let an uncaught error of ElasWave end this process with one line; a worker reports all errors to its agent."""
    if getattr(sys.excepthook, "__module__", "") != __name__:
        sys.excepthook = _reporting_hook(sys.excepthook)


def _reporting_hook(
    previous_hook: Callable[[type[BaseException], BaseException, TracebackType | None], Any],
) -> Callable[[type[BaseException], BaseException, TracebackType | None], None]:
    """Return a `sys.excepthook` that reports an uncaught error to the agent, and chooses the worker's exit status.

    `previous_hook` prints an ordinary error if the agent won't.
    """

    def show(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        """Give the training a last chance to save, report the error, and exit with its status if it has one."""
        hidden_output.show_output()
        error = _blamed_on_collective(_blamed_on_sums(error))
        # torch's process groups collect what hooks print, and lose it when one exits
        stream = sys.__stderr__ if isinstance(sys.stderr, io.StringIO) and sys.__stderr__ else sys.stderr
        if on_uncaught_error is not None:
            with contextlib.redirect_stderr(stream):
                on_uncaught_error(error)
        status = exit_status_of(error)
        if status is None:
            if not send(error):
                previous_hook(kind, error, trace)
            return
        if status and not send(error):
            stream.write(redaction.known().shown(f"elaswave: error: {error}\n"))
            stream.flush()
        raise SystemExit(status)

    return show


def _blamed_on_sums(error: BaseException) -> BaseException:
    """Turn an unmodified script's out-of-memory error in its first steps into NotElastic; return other errors as is.

    The script then falls back to plain torchrun, where it may fit without elaswave's buffers for gradient sums. No
    check before the first step knows the activations.
    """
    is_out_of_memory = isinstance(error, getattr(sys.modules.get("torch"), "OutOfMemoryError", ()))
    if not (is_out_of_memory and this_worker.is_unedited and this_worker.epoch >= 0 and this_worker.may_fall_back):
        return error
    reason = "has run out of device memory in its first steps"
    remedy = "smaller batches or --training.numerics=compact need less"
    return errors.NotElastic("the training", type(error).__name__, reason, remedy)


def _blamed_on_collective(error: BaseException) -> BaseException:
    """Turn a script's error into NotElastic if a collective has guessed the value of a rank without a worker.

    That guess may be the cause. If the error is the script's own after all, it shows again when the script has fallen
    back. Other errors are returned as they are.
    """
    call = this_worker.guessed_call
    if not call or not isinstance(error, Exception) or isinstance(error, errors.ElasWaveError):
        return error
    reason = f"has returned a guess for a rank without a worker, and the script has then raised {error!r}"
    return errors.NotElastic("a collective", call, reason, "let it accept other values there, see docs/replacements.md")


def send(error: BaseException) -> bool:
    """Report an error to the agent; return False if the caller has to print it."""
    if not is_worker():
        return False
    report = replace(report_of(error), failed_at=SYSTEM.wall())
    is_posted = mailbox.post(Topic.EXIT_REPORT, asdict(report))
    if (path := os.environ.get(ERROR_FILE, "")) not in ("", os.devnull):
        outages.attempt(lambda: _write(Path(path), report), None)
    return is_posted and os.environ.get(bootstrap.SUPERVISED) != "1" and _shares_stderr()


def exit_with(error: BaseException) -> None:
    """End this worker with an error where an exception can't be raised; returns in any other process."""
    if not is_worker():
        return
    status: object = 1
    try:
        sys.excepthook(type(error), error, error.__traceback__)
    except SystemExit as chosen_exit:
        status = chosen_exit.code
    finally:
        hidden_output.flush_streams()
        os._exit(status if isinstance(status, int) else 1)


def exit_or_raise(error: BaseException) -> NoReturn:
    """End this worker with an error that the script can't catch; in any other process, raise it."""
    exit_with(error)
    raise error


def is_refusal(error: BaseException) -> bool:
    """Return whether an error may go away if the script runs as under torchrun, without elaswave's checks.

    That holds for any wrong setting, not only for `NotElastic`. It also holds for workers that differ if they know
    their ranks, as they then differ on purpose.
    """
    if isinstance(error, errors.WorkersDiffer | errors.RefusedError):
        return this_worker.knows_rank
    return isinstance(error, errors.ConfigError)


def text_of(error: BaseException) -> str:
    """Return an error's message, reworded for an unedited script if it says that the script isn't elastic."""
    return refusal_text(error) if this_worker.knows_rank and is_refusal(error) else str(error)


def report_of(error: BaseException) -> ExitReport:
    """Build the agent's report of an error, with this worker's progress; only an unexpected one has a traceback."""
    shown = redaction.known().shown  # before a text is cut, which might leave half of a secret
    if exit_status_of(error) is not None:
        refused = is_refusal(error) and this_worker.may_fall_back
        is_faulty = isinstance(error, errors.Faulty)
        text = shown(text_of(error))
        return ExitReport(error=text[:TEXT_MAX], refused=refused, is_faulty=is_faulty, **asdict(this_worker))
    line = shown("".join(traceback.format_exception_only(error)).strip())
    trace = shown("".join(traceback.format_exception(error)))
    return ExitReport(error=line[:TEXT_MAX], trace=trace[-TRACE_MAX:], **asdict(this_worker))


def _write(path: Path, report: ExitReport) -> None:
    """Write a report to torchrun's error file, with the fields that torchrun reads."""
    values = {"message": report.error, "timestamp": int(report.failed_at), "elaswave": asdict(report)}
    path.parent.mkdir(parents=True, exist_ok=True)
    write_result(path, json.dumps(values))


def _shares_stderr() -> bool:
    """Return whether the agent prints to the same place as this worker, so that an error need not be shown twice."""
    try:
        return os.path.samestat(os.fstat(2), os.stat(f"/proc/{os.getppid()}/fd/2"))
    except OSError:
        return False


def read(worker_mailbox: Mailbox) -> ExitReport | None:
    fields = worker_mailbox.newest(Topic.EXIT_REPORT)
    return None if fields is None else ExitReport(**fields)


def failed_after_loop(exit_code: int, report: ExitReport | None) -> bool:
    """Return whether a script failed, or chose an exit status, after its training loop rather than inside it."""
    if exit_code <= 0 or exit_code in (bootstrap.EXIT_FENCED, bootstrap.EXIT_ORPHAN):
        return False
    return exit_code != bootstrap.EXIT_REFUSED if report is None else report.has_finished
