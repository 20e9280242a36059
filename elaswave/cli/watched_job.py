"""A job that `elaswave doctor` starts on this machine, watches, and ends with all its processes."""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.base.process_watch import ProcessWatch
from elaswave.base.processes import kill_session
from elaswave.base.tried_sources import TRIAL_VARIABLE
from elaswave.cli.agents import JobSpec, agent_environment, torchrun_words
from elaswave.cli.run import job_variables
from elaswave.config.given import SETTINGS_VARIABLE
from elaswave.control.protocol.secret import variables_on_one_machine
from elaswave.faults.coordination import FAULTS
from elaswave.launch import bootstrap
from elaswave.launch.agent.fork_server import ForkServer
from elaswave.launch.command import Command, program_words
from elaswave.launch.launch_settings import CHECKPOINT_VARIABLE_PREFIX, ELASTICITY_VARIABLE, free_port
from elaswave.reports.history import History, build_history
from elaswave.run import run_folder
from elaswave.run.event_files import Follower

OFFLINE_TRACKERS = {
    "WANDB_MODE": "disabled",
    "COMET_MODE": "offline",
    "COMET_START_ONLINE": "0",
    "NEPTUNE_MODE": "debug",
    "CLEARML_OFFLINE_MODE": "1",
    "SWANLAB_MODE": "disabled",
}
POLL_S = 0.5
EXIT_S = 60.0  # for the workers of a run, whose GPUs the next run needs


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRun:
    """The events and the output of one run."""

    history: History
    output: str
    problem: str  # why it has not come to its last step, or to the script's end


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchedJob:
    """A script to run as `elaswave run` would."""

    words: Sequence[str]  # the script and its arguments
    workers: int
    folder: Path
    timeout_s: float  # of each run
    server: ForkServer | None = None  # has done the imports of the runs

    def end_processes(self, launcher: subprocess.Popen[bytes]) -> None:
        """Kill the launcher and all processes that this trial has started, except the fork server."""
        end_processes_with(f"{TRIAL_VARIABLE}={self.folder}", None if self.server is None else self.server.pid)
        ChildProcess(launcher).kill()

    def until(self, name: str, settings: str, is_done: Callable[[History], bool]) -> JobRun:
        """Run one of ElasWave's own scripts until `is_done`, with `settings` in place of the user's, and no sandbox."""
        parent = self.folder / name
        folder = run_folder.create(parent, "trial", option="--runs")
        job = self._job_spec(folder, job_variables(folder, spares=0, faults=None) | {SETTINGS_VARIABLE: settings})
        user_prefixes = CHECKPOINT_VARIABLE_PREFIX, ELASTICITY_VARIABLE, FAULTS
        environment = {key: value for key, value in agent_environment(job).items() if not key.startswith(user_prefixes)}
        log = parent / "output.log"
        launcher = start_module(torchrun_words(job, 0), environment, log, None)
        deadline = Deadline(self.timeout_s)
        problem = ""
        try:
            while not (is_done(history := history_of(parent)) or problem):
                try:
                    problem = f"has ended with status {launcher.wait(POLL_S)}"
                except subprocess.TimeoutExpired:
                    problem = f"has not done its steps within {self.timeout_s:g} s" if deadline.passed() else ""
        finally:
            self.end_processes(launcher)
        return JobRun(history=history, output=log.read_text(errors="replace"), problem=problem)

    def _job_spec(self, folder: Path, variables: Mapping[str, str]) -> JobSpec:
        """Describe a single-node job that runs the trial's script as `elaswave run` would, with this run folder."""
        program = [*program_words("elaswave", "elaswave"), "run", f"--workers={self.workers}"]
        return JobSpec(
            run_id=folder.name,
            workers=(self.workers,),
            port=free_port(),
            log_dir=str(folder / "logs"),
            started_by=replace(Command.of(program, self.words, os.environ), is_elaswave=True),
            command=tuple(self.words),
            environment={**self._own_variables(), **variables},
        )

    def _own_variables(self) -> dict[str, str]:
        """Return the variables that mark a trial run's processes for the cleanup, and keep its trackers offline."""
        variables = {TRIAL_VARIABLE: str(self.folder), bootstrap.PARENT_PID: str(os.getpid())}
        # The sandbox would take a new folder for the user's secret for a temporary one, and remove it under other jobs.
        return variables | OFFLINE_TRACKERS | variables_on_one_machine()


def start_module(
    command: Sequence[str], environment: Mapping[str, str], log: Path, server: ForkServer | None
) -> subprocess.Popen[bytes]:
    """Start the module and arguments in `command` with their output in `log`, as a fork of `server` if possible."""
    with log.open("w") as file, open(os.devnull) as nothing:
        output = file.fileno()
        if server is not None and (
            forked := server.fork(["-m", *command], environment, output, output, nothing.fileno())
        ):
            return forked
        words = [sys.executable, "-m", "elaswave.launch.start", *command]
        return subprocess.Popen(words, env=environment, stdin=nothing, stdout=file, stderr=file, start_new_session=True)


def history_of(folder: Path) -> History:
    return build_history([*Follower(folder / "latest").poll()])


def end_processes_with(variable: str, spared_group: int | None = None) -> None:
    """Kill all processes whose environment has `variable`, a `NAME=value`, and wait for their end.

    That is all that a run has started, in whichever session: a process that outlived the write sandbox would write real
    files. The process group `spared_group` is left alone.
    """
    deadline = Deadline(EXIT_S)
    processes = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_of_run = os.fsencode(variable) in (path / "environ").read_bytes().split(b"\0")
            is_of_run = is_of_run and os.getpgid(int(path.name)) != spared_group
            if is_of_run and (process := ProcessWatch.open(int(path.name))) is not None:
                processes[process] = os.getpgid(int(path.name))
    for group in processes.values():
        kill_session(group)
    for process in processes:
        with process:
            process.wait(deadline)


def describe_failure(problem: str, output: str) -> str:
    """Describe a run's problem, with the error of the output's first traceback, or else with its last line.

    Later tracebacks follow from the first.
    """
    _, has_trace, trace = output.partition("Traceback (most recent call last):\n")
    lines = [re.sub(r"^\[rank\d+\]: ", "", line) for line in trace.splitlines()]
    errors = [line for line in lines if re.match(r"[\w.]+(: |$)", line)] if has_trace else output.splitlines()[-1:]
    return f"it {problem}: {errors[0].strip()}" if errors else f"it {problem}"
