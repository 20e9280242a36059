"""Agents of a job as a user starts them with torchrun, what they print, and the end of everything they began."""

import os
import secrets
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from support import warm
from support.warm import Process

from elaswave.base import linux
from elaswave.base.clock import Deadline
from elaswave.launch.launch_settings import free_port

COLD = str(Path(sys.executable).with_name("torchrun"))
"""The launcher of a job that imports everything itself, as a user's does."""
TORCHRUN = [COLD]
LOOK_S = 0.02
END_S = 60.0
"""In which the kernel takes apart what has been killed."""


class Agents:
    """Agents that share a port, an id and a folder.

    Args:
        folder: for what they print.
        environment: variables for all of them, besides those of this process that are not about launching.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self.folder, self.port, self.run_id = folder, free_port(), f"test-{secrets.token_hex(4)}"
        self.agents: list[Process] = []
        self._pidfds: dict[int, int] = {}
        self.environment = {
            **{name: value for name, value in warm.inherited().items() if not name.startswith(("ELASWAVE_", "PET_"))},
            **warm.ENVIRONMENT,
            "ELASWAVE_SECRET": secrets.token_hex(16),
            "ELASWAVE_SPARES": "0",
            **environment,
        }

    def torchrun(
        self,
        workers: int,
        nodes: str = "1",
        *,
        options: Sequence[str] = (),
        command: Sequence[str] | None = None,
        environment: Mapping[str, str] | None = None,
        restarts: int = 100,
        launcher: str = warm.TORCHRUN,
    ) -> Process:
        """Start one agent with the options of the command line."""
        given = [
            "--rdzv-backend=elaswave",
            f"--rdzv-endpoint=127.0.0.1:{self.port}",
            f"--rdzv-id={self.run_id}",
            f"--nnodes={nodes}",
            f"--nproc-per-node={workers}",
            f"--max-restarts={restarts}",
            "--monitor-interval=0.05",
            *options,
        ]
        return self.start([launcher, *given, *(self.command() if command is None else command)], environment)

    def stock_torchrun(
        self, workers: int, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> Process:
        """Run a script without elaswave, in forks of a process that has imported the frameworks."""
        options = [f"--nproc-per-node={workers}", "--master-addr=127.0.0.1", f"--master-port={self.port}"]
        words = [warm.TORCHRUN_FRAMEWORKS, *options, "--start-method=fork", "--run-path", *command]
        return self.start(words, {"GLOO_SOCKET_IFNAME": "lo", **(environment or {})})

    def command(self) -> list[str]:
        """What every worker runs."""
        raise NotImplementedError

    def start(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Process:
        """Start any command as an agent of this job, a script of Python's from a warm process.

        What it prints goes to a file.
        """
        with (self.folder / f"agent{len(self.agents)}.out").open("wb") as output:
            variables, file = {**self.environment, **(environment or {})}, output.fileno()
            if command[0].endswith(".py"):
                agent = warm.start(command, variables, self.folder, file, file)
            else:
                agent = subprocess.Popen(
                    command, env=variables, cwd=self.folder, stdout=file, stderr=file, start_new_session=True
                )
        self.agents.append(agent)
        return agent

    def output(self, agent: Process) -> str:
        return (self.folder / f"agent{self.agents.index(agent)}.out").read_text(errors="replace")

    def outputs(self, length: int) -> str:
        """The last so many characters of what each agent has shown."""
        return "\n".join(f"--- agent {n}\n{self.output(agent)[-length:]}" for n, agent in enumerate(self.agents))

    def wait_until(self, done: Callable[[], Any], timeout_s: float = 150.0, what: str = "the condition") -> Any:
        """The first true result of `done`. Fails if all agents end without it."""
        deadline = Deadline(timeout_s)
        while True:
            over = bool(self.agents) and all(agent.poll() is not None for agent in self.agents)
            if found := done():
                return found
            assert not over, f"{what}: not seen before the last agent ended:\n{self.story()}"
            assert not deadline.passed(), f"{what}: not seen within {timeout_s} s:\n{self.story()}"
            select.select([], [], [], LOOK_S)

    # -- processes --------------------------------------------------------------------------------------------

    def watch(self, pid: int) -> None:
        """Remember a worker, so that its end is noticed whoever gets its number afterwards."""
        if pid not in self._pidfds:
            try:
                self._pidfds[pid] = linux.pidfd_open(pid)
            except ProcessLookupError:
                return

    def alive(self) -> list[int]:
        """Workers that are watched and still run."""
        return [pid for pid, fd in self._pidfds.items() if not select.select([fd], [], [], 0)[0]]

    def wait_dead(self, pid: int, timeout_s: float = 80.0) -> None:
        """Wait until a worker that was watched is gone."""
        fd = self._pidfds.get(pid)
        if fd is not None:
            assert select.select([fd], [], [], timeout_s)[0], f"process {pid} is still there:\n{self.story()}"

    def left_over(self) -> dict[int, str]:
        """Processes on this machine that belong to the job: pid -> command line."""
        return processes_of(self.run_id) | processes_of(str(self.folder))

    def close(self) -> None:
        """End everything; fails when a process of the job outlives its agents."""
        try:
            for agent in self.agents:
                if agent.poll() is None:
                    agent.send_signal(signal.SIGCONT)
                    agent.kill()
                    agent.wait()
            deadline = Deadline(END_S)
            while (orphans := self.left_over()) and not deadline.passed():
                select.select([], [], [], LOOK_S)
        finally:
            for pid in self.alive():
                linux.pidfd_send_signal(self._pidfds[pid], signal.SIGKILL)
            for fd in self._pidfds.values():
                os.close(fd)
        assert not orphans, f"processes outlived their agents: {orphans}"

    def story(self) -> str:
        """What is known, for whoever reads a failure."""
        raise NotImplementedError


def processes_of(word: str) -> dict[int, str]:
    """Processes with `word` in their command line, environment or working directory: pid -> command line."""
    found: dict[int, str] = {}
    for path in Path("/proc").iterdir():
        if not path.name.isdigit():
            continue
        try:
            command = (path / "cmdline").read_bytes()
            known = (path / "environ").read_bytes() + command + os.fsencode(os.readlink(path / "cwd"))
        except OSError:
            continue
        if command and word.encode() in known:
            found[int(path.name)] = command.replace(b"\0", b" ").decode(errors="replace")
    return found
