"""One process of a worker or a spare: how it is started, and how it ends with all that it has started.

Everything here runs in the agent's main thread, as the kernel kills a worker when the thread that started it ends.
"""

import os
import secrets
import socket
from collections.abc import Mapping, Sequence
from typing import Any

from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler

from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.base.device import WORKSPACE
from elaswave.base.processes import kill_session
from elaswave.launch import bootstrap, write_sandbox
from elaswave.launch.agent import copies, started_script
from elaswave.launch.agent.program import Program, words_of
from elaswave.launch.agent.started_script import PYTHON
from elaswave.launch.bootstrap import WORKER_ID
from elaswave.launch.launch_settings import HAS_SET_WORKSPACE, UNPATCHED
from elaswave.launch.mailbox import Mailbox, Topic
from elaswave.launch.unedited.marks import Marks
from elaswave.launch.worker import semaphores
from elaswave.launch.worker.exit_report import ERROR_FILE


def without_own_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the settings that ElasWave has added for cuBLAS and glibc.

    `PYTHONHASHSEED` stays: under torchrun it is random, so a script must work with any value.
    """
    plain = bootstrap.without_tunable(environment)
    if plain.pop(HAS_SET_WORKSPACE, ""):
        plain.pop(WORKSPACE, None)
    return plain


class WorkerProcess(SubprocessHandler):
    """Starts a process with a new worker id.

    Args:
        program: the program that the process runs.
        env: the process's environment variables, besides those of the agent.
        copy: the connection of an understudy's copy, which is adopted in place of a new process.
        options: the other arguments of torch's class.
    """

    def __init__(
        self, program: Program, env: Mapping[str, str], copy: socket.socket | None = None, **options: Any
    ) -> None:
        """Start the process with a new worker id, and with a mailbox in which it leaves facts for this agent.

        With `copy`, the connection of a former spare's fork, that fork is adopted instead.
        """
        self.worker_id = secrets.token_hex(6)
        self.mailbox = Mailbox()
        self.marks = Marks(self.worker_id, self.mailbox)
        self._program = program
        self._copy_connection = copy
        variables = {**env, WORKER_ID: self.worker_id, **self.mailbox.variables}
        variables |= bootstrap.worker_variables(os.environ)
        try:
            super().__init__(env=variables | program.variables(), **options)
        except BaseException:
            self.mailbox.close()
            raise
        self.child = ChildProcess(self.proc)

    def _popen(self, args: tuple[str, ...], env: dict[str, str]) -> Any:
        """Create the process: adopt a former spare's fork if one was given, or use the fork server, or start Python.

        This overrides the method in which torch calls `Popen`.
        """
        stdout = 1 if self._stdout is None else self._stdout.fileno()
        stderr = 2 if self._stderr is None else self._stderr.fileno()
        if self._copy_connection is not None:
            variables = {name: env[name] for name in (WORKER_ID, ERROR_FILE, *self.mailbox.variables) if name in env}
            return copies.adopt(self._copy_connection, args, variables, stdout, stderr)
        wrapper = args[: len(args) - self._program.command_length]  # numactl, for torchrun's --numa-binding
        words = words_of(args[len(wrapper) :])
        if not words or not self._program.script.is_known:
            return super()._popen(args, env)
        if UNPATCHED in env:
            env = without_own_settings(env)
        elif not wrapper and (forked := self._program.fork(words, env, stdout, stderr)) is not None:
            return forked
        command = (*wrapper, *PYTHON, "-m", started_script.__name__, *words)  # begins like a forked one
        return super()._popen(command, env)

    @property
    def pid(self) -> int:
        return self.proc.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code as of the last `poll`, `wait` or `kill`; None while the process runs."""
        return self.proc.returncode

    @property
    def has_trained(self) -> bool:
        """Whether the worker has committed a step at or after the end of the probation, the job's first steps."""
        return bool(self.mailbox.newest(Topic.TRAINED))

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs.

        Once it has ended, this also kills the processes that it has started.
        """
        self.marks.record()
        if self.exit_code is None and self.child.has_ended():
            self.kill()
        return self.exit_code

    def wait(self, deadline: Deadline) -> int | None:
        """Wait until the process has ended or the deadline has passed, and return what `poll` returns."""
        if self.poll() is None and self.child.wait(deadline):
            self.kill()
        return self.exit_code

    def send_signal(self, number: int) -> None:
        if self.exit_code is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kill the process with all that it has started, wait briefly, and release its mailbox, sandbox and logs."""
        if self.exit_code is not None:
            self.mailbox.close()  # torch may have reaped it
            return
        self.child.begin_kill()  # a process that was just forked leads no session yet
        kill_session(self.pid)  # before it is reaped: until then its pid can't be reused
        self.child.kill()
        semaphores.remove(self.pid)
        self.mailbox.close()
        self.marks.record()
        write_sandbox.remove_abandoned_folders()
        for file in (self._stdout, self._stderr):
            if file is not None:
                file.close()


def kill_together(processes: Sequence[WorkerProcess]) -> None:
    """Kill several processes, and wait only once: a hung driver holds all of them."""
    for process in processes:
        process.child.begin_kill()
    for process in processes:
        process.kill()
