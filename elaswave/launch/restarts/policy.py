"""Whether a launcher starts a process again, and after what delay (pure).

This is the one rule of all launchers: for a rank, for a spare, under a supervisor, and for all processes of a script
that keeps its own. It delays and ends only what the primary can't see, as it has never been a member. A member is
replaced at once; if members fail again and again, the primary decides: see `control/primary/failures.py`.
"""

import re
from dataclasses import dataclass
from enum import StrEnum

from elaswave.launch.bootstrap import EXIT_DIFFERS, EXIT_FENCED, EXIT_REFUSED

FAILURES_MAX = 5  # a rank is given up after this many processes in a row that failed before they took part
BACKOFF_S = 0.2
BACKOFF_MAX_S = 10.0
"""The delay after a rank's second failure in a row, which doubles with each further one, and its limit."""
SAME_ERRORS_MAX = 3  # a script that keeps its processes ends after the same error this often, without progress between
JOINED_S = 10.0  # where nobody tells who is a member, a process counts as one if it has lived for this long


class Action(StrEnum):
    DONE = "done"
    RESTART = "restart"
    GIVE_UP = "give up"


@dataclass(frozen=True, slots=True)
class RestartHistory:
    restarts: int = 0
    failures: int = 0  # processes in a row that have failed before they took part
    error_kind: str = ""  # of the last process
    same_errors: int = 0  # processes in a row that have ended with that error


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerEnd:
    exit_code: int  # as from `Popen.returncode`; a signal is its negative number
    has_joined: bool  # it had taken part in the training
    is_job_finished: bool = False
    failed_after_loop: bool = False  # the script raised an error after its training loop
    # These are only for a script that keeps its processes, whose errors no primary learns of.
    error_kind: str = ""  # see `error_kind_of`; empty if its end says nothing about the script
    has_progressed: bool = False  # it had got further than the process before it
    is_wrong_use: bool = False  # it has refused its arguments


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartDecision:
    action: Action
    history: RestartHistory
    delay_s: float = 0.0
    why: str = ""


def decide(end: WorkerEnd, history: RestartHistory, max_restarts: int) -> RestartDecision:
    """Decide whether a process that has ended is done, restarted or given up.

    `max_restarts` is the limit of a rank during the life of its agent.
    """
    if end.exit_code == 0:
        return RestartDecision(action=Action.DONE, history=history)
    if end.is_job_finished and end.failed_after_loop and end.has_joined:
        return RestartDecision(action=Action.GIVE_UP, history=history, why="it failed after the last step")
    if end.is_job_finished:
        return RestartDecision(action=Action.DONE, history=history, why="the job is complete")
    if why := _why_restart_is_useless(end):
        return RestartDecision(action=Action.GIVE_UP, history=history, why=why)
    updated = _history_after(history, end)
    if why := _limit_reached(end, updated, max_restarts):
        return RestartDecision(action=Action.GIVE_UP, history=updated, why=why)
    return RestartDecision(action=Action.RESTART, history=updated, delay_s=_backoff_s(updated.failures))


def _why_restart_is_useless(end: WorkerEnd) -> str:
    if end.exit_code == EXIT_DIFFERS:
        return "another worker would differ from the others, too"
    if end.exit_code == EXIT_REFUSED:
        return "it was refused, or failed with an error that a restart cannot fix; see its message"
    return "wrong use" if end.is_wrong_use else ""


def _history_after(history: RestartHistory, end: WorkerEnd) -> RestartHistory:
    """Return the history with one more restart, and with updated counts of failed starts and of equal errors."""
    is_failed_start = not end.has_joined and end.exit_code != EXIT_FENCED
    is_same_error = bool(end.error_kind) and end.error_kind == history.error_kind and not end.has_progressed
    return RestartHistory(
        restarts=history.restarts + 1,
        failures=history.failures + 1 if is_failed_start else 0,
        error_kind=end.error_kind,
        same_errors=history.same_errors + 1 if is_same_error else 1,
    )


def _limit_reached(end: WorkerEnd, history: RestartHistory, max_restarts: int) -> str:
    """Return why a process has failed too often to be restarted again; empty if it hasn't."""
    if history.same_errors >= SAME_ERRORS_MAX:
        return f"it has ended in this way {history.same_errors} times in a row"
    if end.exit_code > 0 and history.failures >= FAILURES_MAX:
        return f"it failed {history.failures} times in a row before it could join; see its message"
    if history.restarts > max_restarts:
        return f"it has used up its restarts (--max-restarts={max_restarts})" if max_restarts else "--max-restarts is 0"
    return ""


def _backoff_s(failures: int) -> float:
    """Return the delay before a restart: none after the first failure in a row, then doubling up to a limit."""
    if failures < 2:
        return 0.0
    doublings = min(failures - 2, 30)  # more would overflow a float in the end
    return min(BACKOFF_MAX_S, BACKOFF_S * 2.0**doublings)


def error_kind_of(error: str) -> str:
    """Return an error without its numbers, such as sample indices or addresses, so that equal errors match."""
    return re.sub(r"0x[0-9a-f]+|\d+", "0", error)


def shell_status(exit_code: int) -> int:
    """Return the exit status that a shell would show: for a signal, 128 plus its number."""
    return exit_code if exit_code >= 0 else 128 - exit_code
