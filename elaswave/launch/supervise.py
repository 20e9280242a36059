"""Whether the process of a rank is started again, and a supervisor that does so where torchrun's agent can't.

The rule delays and ends only processes that fail before they take part. If members fail again and again, that concerns
all of them, and the primary decides: see `primary/failures.py`.

`torchrun ... -m elaswave.launch.supervise script.py ARGS` (or `-m module ARGS`) runs a supervisor per worker. It
doesn't import torch, so it costs a bare interpreter. The agent sees it as its worker, and never sees a worker die.
"""

import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from types import FrameType

from elaswave.base.clock import SYSTEM
from elaswave.base.processes import kill_session
from elaswave.launch import bootstrap, exit_report
from elaswave.launch.bootstrap import EXIT_DIFFERS, EXIT_FENCED, EXIT_REFUSED

FAILURES_MAX = 5  # a rank is given up after this many processes in a row that failed before they took part
BACKOFF_S = 0.2
BACKOFF_MAX_S = 10.0
"""The delay after the second of them, which doubles with each further one, and its limit."""


class Action(StrEnum):
    DONE = "done"
    RESTART = "restart"
    GIVE_UP = "give up"


@dataclass(frozen=True, slots=True)
class History:
    """How often a rank was restarted, and how many of its processes in a row have failed before they took part."""

    restarts: int = 0
    failures: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Death:
    exit_code: int  # as from `Popen.returncode`; a signal is its negative number
    joined: bool  # it had taken part in the training
    finished: bool = False  # the job is complete
    raised: bool = False  # the script raised an error after its training loop


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    action: Action
    history: History
    delay_s: float = 0.0
    why: str = ""


def decide(death: Death, history: History, max_restarts: int) -> Verdict:
    """Decide about one death; `max_restarts` is the limit of a rank during the life of its agent."""
    if death.exit_code == 0:
        return Verdict(action=Action.DONE, history=history)
    if death.finished and death.raised and death.joined:
        return Verdict(action=Action.GIVE_UP, history=history, why="it failed after the last step")
    if death.finished:
        return Verdict(action=Action.DONE, history=history, why="the job is complete")
    if death.exit_code == EXIT_DIFFERS:
        return Verdict(action=Action.GIVE_UP, history=history, why="another worker would differ from the others, too")
    if death.exit_code == EXIT_REFUSED:
        why = "it was refused, or failed with an error that a restart cannot fix; see its message"
        return Verdict(action=Action.GIVE_UP, history=history, why=why)
    failures = 0 if death.joined or death.exit_code == EXIT_FENCED else history.failures + 1
    seen = History(history.restarts + 1, failures)
    if death.exit_code > 0 and failures >= FAILURES_MAX:
        why = f"it failed {failures} times in a row before it could join; see its message"
        return Verdict(action=Action.GIVE_UP, history=seen, why=why)
    if history.restarts >= max_restarts:
        why = f"it has used up its restarts (--max-restarts={max_restarts})"
        return Verdict(action=Action.GIVE_UP, history=seen, why=why)
    delay_s = 0.0 if failures < 2 else min(BACKOFF_MAX_S, BACKOFF_S * 2.0 ** min(failures - 2, 30))
    return Verdict(action=Action.RESTART, history=seen, delay_s=delay_s)


def describe_exit(exit_code: int) -> str:
    if exit_code >= 0:
        return f"exit code {exit_code}"
    try:
        return signal.Signals(-exit_code).name
    except ValueError:
        return f"signal {-exit_code}"


_FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_STOPPING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


JOINED_S = 10.0
"""Nobody tells a supervisor who is a member: a worker that was killed counts as one if it has lived for this long."""


class Supervisor:
    def __init__(self, command: Sequence[str], max_restarts: int) -> None:
        self._command = list(command)
        self._max_restarts = max_restarts
        self._child: subprocess.Popen[bytes] | None = None
        self._stop_signal: int | None = None

    def run(self) -> int:
        """Run the command; returns the exit status of the last worker: after a signal, 128 plus its number."""
        for number in _FORWARDED:
            signal.signal(number, self._forward)
        history = History()
        while True:
            exit_code, lived_s = self._run_once(history.restarts)
            if self._stop_signal is not None:
                return _status(exit_code)
            words = exit_report.read(os.environ.get(exit_report.ERROR_FILE, "")) if exit_code else None
            joined = lived_s >= JOINED_S if words is None else words.epoch >= 0
            verdict = decide(Death(exit_code=exit_code, joined=joined), history, self._max_restarts)
            history = verdict.history
            if verdict.action is not Action.RESTART:
                if verdict.action is Action.GIVE_UP:
                    _log(f"worker ended ({describe_exit(exit_code)}); not restarting it: {verdict.why}")
                return 0 if exit_code == bootstrap.EXIT_DIFFERS else _status(exit_code)  # the others go on
            _log(f"worker died ({describe_exit(exit_code)}); restarting it in {verdict.delay_s:.1f} s")
            self._pause(verdict.delay_s)
            if self._stop_signal is not None:
                return _status(exit_code)

    def _run_once(self, restarts: int) -> tuple[int, float]:
        born = SYSTEM.monotonic()
        if (file := os.environ.get(exit_report.ERROR_FILE)) and os.path.exists(file):
            os.remove(file)  # the previous worker's error report
        environment = {
            **os.environ,
            **bootstrap.worker_variables(os.environ),
            bootstrap.SUPERVISED: "1",
            bootstrap.PARENT_PID: str(os.getpid()),
            "ELASWAVE_WORKER_ID": secrets.token_hex(6),
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
        }
        environment.pop(bootstrap.WORKER_PID, None)
        self._child = subprocess.Popen(self._command, env=environment, start_new_session=True)
        if self._stop_signal is not None:  # it arrived while there was no child to forward it to
            self._kill_group(self._stop_signal)
        os.waitid(os.P_PID, self._child.pid, os.WEXITED | os.WNOWAIT)
        self._kill_group(signal.SIGKILL)  # its leftover children; it isn't reaped yet, so its pid can't be reused
        exit_code = self._child.wait()
        self._child = None
        return exit_code, SYSTEM.monotonic() - born

    def _forward(self, number: int, _frame: FrameType | None) -> None:
        if number in _STOPPING:
            self._stop_signal = number
        self._kill_group(number)

    def _kill_group(self, number: int) -> None:
        if self._child is not None:
            kill_session(self._child.pid, number)

    def _pause(self, delay_s: float) -> None:
        end = SYSTEM.monotonic() + delay_s
        while self._stop_signal is None and (left := end - SYSTEM.monotonic()) > 0:
            time.sleep(min(left, 0.2))


def run(command: Sequence[str]) -> int:
    """Supervise one command with the restart budget that torchrun gives its workers."""
    return Supervisor(command, int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0"))).run()


def main() -> int:
    if len(sys.argv) < 2:
        _log("usage: torchrun ... -m elaswave.launch.supervise SCRIPT | -m MODULE  [ARGUMENTS]")
        return 2
    bootstrap.die_with_parent()
    return run([sys.executable, "-u", *sys.argv[1:]])


def _status(exit_code: int) -> int:
    return exit_code if exit_code >= 0 else 128 - exit_code


def _log(message: str) -> None:
    sys.stderr.write(f"elaswave: rank {os.environ.get('RANK', '?')}: {message}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    sys.exit(main())
