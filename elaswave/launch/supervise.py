"""A supervisor that starts the process of a rank again, where torchrun's agent can't be made to.

`torchrun ... -m elaswave.launch.supervise script.py ARGS` (or `-m module ARGS`) runs a supervisor per worker. It
doesn't import torch, so it costs a bare interpreter. The agent sees it as its worker, and never sees a worker die.
"""

import math
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from types import FrameType

from elaswave.base.child_process import ChildProcess, why_not_replaced
from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.log import log
from elaswave.base.processes import describe_exit, kill_session
from elaswave.launch import bootstrap, mailbox
from elaswave.launch.mailbox import Mailbox, Topic
from elaswave.launch.restarts.policy import JOINED_S, Action, RestartHistory, WorkerEnd, decide, shell_status
from elaswave.launch.worker import exit_report, successor

_FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_LOOK_S = 0.2


class Supervisor:
    """Supervises one command with the restart budget that torchrun gives its workers."""

    def __init__(self, command: Sequence[str]) -> None:
        """Prepare to run one rank's command, and to restart it within torchrun's `--max-restarts`."""
        self._command = list(command)
        self._max_restarts = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0"))
        self._child: subprocess.Popen[bytes] | None = None
        self._stop_signal: int | None = None
        self._successor_variables: dict[str, str] = {}  # if the next process is to be the main worker

    def run(self) -> int:
        """Run the worker's command, and start it again after each failure for as long as the restart policy allows.

        Return the exit status of the last worker: after a signal, 128 plus its number.
        """
        for number in _FORWARDED_SIGNALS:
            signal.signal(number, self._forward)
        history = RestartHistory()
        while True:
            with closing(Mailbox()) as worker_mailbox:
                started_s = SYSTEM.monotonic()
                worker, exit_code = self._run_once(history.restarts, worker_mailbox)
                lived_s = SYSTEM.monotonic() - started_s
            self._successor_variables = successor.variables_after(worker_mailbox, self._successor_variables)
            if self._stop_signal is not None:
                return shell_status(exit_code)
            report = exit_report.read(worker_mailbox) if exit_code else None
            has_joined = lived_s >= JOINED_S if report is None else report.epoch >= 0
            decision = decide(WorkerEnd(exit_code=exit_code, has_joined=has_joined), history, self._max_restarts)
            history = decision.history
            if decision.action is not Action.RESTART:
                mailbox.post(Topic.EXIT_REPORT, worker_mailbox.newest(Topic.EXIT_REPORT))
                if decision.action is Action.GIVE_UP:
                    _log(f"worker ended ({describe_exit(exit_code)}); not restarting it: {decision.why}")
                return 0 if exit_code == bootstrap.EXIT_DIFFERS else shell_status(exit_code)  # the others go on
            _log(f"worker died ({describe_exit(exit_code)}); restarting it in {decision.delay_s:.1f} s")
            self._pause(decision.delay_s, worker)
            if self._stop_signal is not None:
                return shell_status(exit_code)
            if worker.lingers():
                _log(f"not restarting it: {why_not_replaced(worker.pid)}")
                return shell_status(exit_code)

    def _run_once(self, restarts: int, worker_mailbox: Mailbox) -> tuple[ChildProcess, int]:
        """Run one worker to its end, and return it with its exit code."""
        if (file := os.environ.get(exit_report.ERROR_FILE)) and os.path.exists(file):
            with suppress(OSError):
                os.remove(file)  # torchrun would show the previous worker's error
        environment = {
            **os.environ,
            **bootstrap.worker_variables(os.environ),
            **self._successor_variables,
            **worker_mailbox.variables,
            bootstrap.SUPERVISED: "1",
            bootstrap.PARENT_PID: str(os.getpid()),
            bootstrap.WORKER_ID: secrets.token_hex(6),
            "TORCHELASTIC_RESTART_COUNT": str(restarts),
        }
        environment.pop(bootstrap.WORKER_PID, None)
        if environment.get("LOCAL_RANK") == "0":  # it is so for all with torchrun's --virtual-local-rank
            local_rank = int(environment.get("RANK", "0")) % int(environment.get("LOCAL_WORLD_SIZE", "1"))
            environment["ELASWAVE_LOCAL_RANK"] = str(local_rank)
        self._child = subprocess.Popen(self._command, env=environment, start_new_session=True)
        if self._stop_signal is not None:  # it arrived while there was no child to forward it to
            self._kill_group(self._stop_signal)
        worker = ChildProcess(self._child)
        worker.wait(Deadline(math.inf))  # a worker lives as long as its job
        self._kill_group(signal.SIGKILL)  # its leftover children; it isn't reaped yet, so its pid can't be reused
        exit_code = worker.kill()
        self._child = None
        return worker, exit_code

    def _forward(self, number: int, _frame: FrameType | None) -> None:
        """Pass a signal on to the worker's processes; after one that asks to stop, no worker is started again."""
        if number in _STOP_SIGNALS:
            self._stop_signal = number
        self._kill_group(number)

    def _kill_group(self, number: int) -> None:
        if self._child is not None:
            kill_session(self._child.pid, number)

    def _pause(self, delay_s: float, worker: ChildProcess) -> None:
        """Wait for `delay_s`, and until the ended worker is gone or counts as stuck; a stop signal ends the wait."""
        deadline = Deadline(delay_s)
        while self._stop_signal is None and (not deadline.passed() or (worker.lingers() and not worker.is_stuck())):
            time.sleep(min(deadline.left_s(), _LOOK_S) or _LOOK_S)


def main() -> int:
    """Run a script as a child of this torchrun worker, restart it when it dies, and return the exit status."""
    if len(sys.argv) < 2:
        _log("usage: torchrun ... -m elaswave.launch.supervise SCRIPT | -m MODULE  [ARGUMENTS]")
        return 2
    bootstrap.die_with_parent()
    return Supervisor([sys.executable, "-u", *sys.argv[1:]]).run()


def _log(message: str) -> None:
    log.warning(f"rank {os.environ.get('RANK', '?')}: {message}")


if __name__ == "__main__":
    sys.exit(main())
