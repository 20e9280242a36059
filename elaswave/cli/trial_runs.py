"""The runs of `elaswave doctor SCRIPT`: each has the script's first steps, in a write sandbox."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import torch

from elaswave.base.clock import Deadline
from elaswave.base.process_watch import ProcessWatch
from elaswave.base.processes import kill_session
from elaswave.cli.agents import TORCHRUN_MODULE
from elaswave.launch import bootstrap, seal
from elaswave.launch.launch_settings import UNPATCHED, free_port
from elaswave.launch.launcher import started_script
from elaswave.launch.launcher.worker_process import without_own_settings
from elaswave.launch.trial import PLAN_VARIABLE, STEPS, Measurement, TrialPlan, read_measurements
from elaswave.run.event_files import Follower
from elaswave.run.monitor.history import History, build_history
from elaswave.run.monitor.steps import ledger

OFFLINE_TRACKERS = {
    "WANDB_MODE": "disabled",
    "COMET_MODE": "offline",
    "COMET_START_ONLINE": "0",
    "NEPTUNE_MODE": "debug",
    "CLEARML_OFFLINE_MODE": "1",
    "SWANLAB_MODE": "disabled",
}
KILL = '[[fault]]\nwhat = "kill"\nranks = [{rank}]\nstep = {step}\nphase = "forward"\n'
POLL_S = 0.5
EXIT_S = 60.0  # for the workers of a run, whose GPUs the next run needs


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialRun:
    measurements: Sequence[Measurement]
    history: History
    output: str
    problem: str  # why it has not come to its last step, or to the script's end


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    words: Sequence[str]  # the script and its arguments
    workers: int
    folder: Path
    timeout_s: float  # of each run

    def under_torchrun(self) -> TrialRun:
        options = [f"--nproc-per-node={self.workers}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        options.append("--rdzv-backend=static")  # whatever PET_RDZV_BACKEND says
        command = [TORCHRUN_MODULE, *options, "-m", "--", started_script.__name__, *self.words]
        environment = without_own_settings(os.environ) | {UNPATCHED: "1"}
        if not torch.accelerator.is_available():  # unless they are told, frameworks leave each process on a CPU alone
            devices = str(self.workers)
            environment = {"ACCELERATE_USE_CPU": "1", "PL_TRAINER_DEVICES": devices, **environment}
        return self._run("torchrun", command, environment)

    def with_fast_numerics(self) -> TrialRun:
        command = self._elaswave_run("fast", "--spares=0", "--training.numerics=fast")
        return self._run("fast", command, os.environ)

    def under_elaswave(self) -> TrialRun:
        return self._run("elaswave", self._elaswave_run("elaswave", "--spares=0"), os.environ)

    def with_kill(self, step: int) -> TrialRun:
        faults = self.folder / "kill.toml"
        faults.write_text(KILL.format(rank=self.workers - 1, step=step))
        return self._run("killed", self._elaswave_run("killed", f"--faults={faults}"), os.environ, has_kill=True)

    def _elaswave_run(self, name: str, *options: str) -> list[str]:
        return ["elaswave", "run", f"--workers={self.workers}", f"--runs={self.folder / name}", *options, *self.words]

    def _run(
        self, name: str, command: Sequence[str], environment: Mapping[str, str], *, has_kill: bool = False
    ) -> TrialRun:
        folder = self.folder / name
        folder.mkdir()
        plan = TrialPlan(folder=str(folder), has_kill=has_kill, timeout_s=self.timeout_s)
        variables = {PLAN_VARIABLE: json.dumps(asdict(plan)), bootstrap.PARENT_PID: str(os.getpid())}
        variables |= OFFLINE_TRACKERS | {"MLFLOW_TRACKING_URI": f"sqlite:///{folder}/mlflow.db"}
        log = folder / "output.log"
        with seal.for_whole_job([f"{folder}/", _datasets_cache()]) as sandbox, log.open("w") as output:
            launcher = subprocess.Popen(
                [sys.executable, "-m", bootstrap.__name__, *command],
                env={**environment, **variables, **sandbox},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            try:
                problem = self._wait(launcher, folder, survivors=self.workers - has_kill)
            finally:
                _end_processes_with(f"{PLAN_VARIABLE}={variables[PLAN_VARIABLE]}")
                launcher.kill()
                launcher.wait()
        return TrialRun(
            measurements=read_measurements(folder),
            history=_history(folder),
            output=log.read_text(errors="replace"),
            problem=problem,
        )

    def _wait(self, launcher: subprocess.Popen[bytes], folder: Path, survivors: int) -> str:
        deadline = Deadline(self.timeout_s)
        while not deadline.passed():
            with contextlib.suppress(subprocess.TimeoutExpired):
                return f"has ended with status {status}" if (status := launcher.wait(POLL_S)) else ""
            waiting = {measurement.pid for measurement in read_measurements(folder) if measurement.step >= STEPS}
            if len(waiting) >= survivors or len(ledger(_history(folder)).steps) > STEPS:
                return ""
        return f"has not done {STEPS} steps within --timeout {self.timeout_s:g}"


def _history(folder: Path) -> History:
    return build_history([*Follower(folder / "latest").poll()])


def _datasets_cache() -> str:
    """It stays writable, so that data are prepared once."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return os.environ.get("HF_DATASETS_CACHE") or f"{os.environ.get('HF_HOME') or f'{caches}/huggingface'}/datasets"


def _end_processes_with(variable: str) -> None:
    """All that a run has started, in whichever session: a process that outlived the sandbox would write real files."""
    deadline = Deadline(EXIT_S)
    processes = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_of_run = os.fsencode(variable) in (path / "environ").read_bytes().split(b"\0")
            if is_of_run and (process := ProcessWatch.open(int(path.name))) is not None:
                processes[process] = os.getpgid(int(path.name))
    for group in processes.values():
        kill_session(group)
    for process in processes:
        with process:
            process.wait(deadline)
