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
from elaswave.cli.trial_training import Training, training_of
from elaswave.control.protocol.secret import variables_on_one_machine
from elaswave.launch import bootstrap, seal
from elaswave.launch.agent import started_script
from elaswave.launch.agent.worker_process import without_own_settings
from elaswave.launch.launch_settings import UNPATCHED, free_port
from elaswave.launch.worker import trial_observers
from elaswave.launch.worker.trial import PLAN_VARIABLE, STEPS, Measurement, TrialPlan, read_measurements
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
ACCUMULATION_MAX = 256  # steps of a job for one of its optimizer; bounds a run whose optimizer is never seen
POLL_S = 0.5
EXIT_S = 60.0  # for the workers of a run, whose GPUs the next run needs


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialRun:
    training: Training | None  # None without two steps of an optimizer
    history: History
    output: str
    problem: str  # why it has not come to its last step, or to the script's end


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    words: Sequence[str]  # the script and its arguments
    workers: int
    folder: Path
    timeout_s: float  # of each run

    def under_torchrun(self, name: str = "torchrun") -> TrialRun:
        options = [f"--nproc-per-node={self.workers}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        options.append("--rdzv-backend=static")  # whatever PET_RDZV_BACKEND says
        command = [TORCHRUN_MODULE, *options, "-m", "--", started_script.__name__, *self.words]
        environment = without_own_settings(os.environ) | {UNPATCHED: "1"}
        return self._run(name, command, environment)

    def with_fast_numerics(self) -> TrialRun:
        command = self._elaswave_run("fast", "--spares=0", "--training.numerics=fast")
        return self._run("fast", command, os.environ)

    def under_elaswave(self) -> TrialRun:
        return self._run("elaswave", self._elaswave_run("elaswave", "--spares=0"), os.environ)

    def with_kill(self, step: int, healthy_steps: int) -> TrialRun:
        """Both numbers count the steps of the job."""
        faults = self.folder / "kill.toml"
        faults.write_text(KILL.format(rank=self.workers - 1, step=step))
        command = self._elaswave_run("killed", f"--faults={faults}")
        return self._run("killed", command, os.environ, healthy_steps=healthy_steps)

    def _elaswave_run(self, name: str, *options: str) -> list[str]:
        return ["elaswave", "run", f"--workers={self.workers}", f"--runs={self.folder / name}", *options, *self.words]

    def _variables_for_cpus(self) -> dict[str, str]:
        """Unless they are told, frameworks leave each process on a CPU alone. So they do after a fallback."""
        if torch.accelerator.is_available():
            return {}
        return {"ACCELERATE_USE_CPU": "1", "PL_TRAINER_DEVICES": str(self.workers)}

    def _run(
        self, name: str, command: Sequence[str], environment: Mapping[str, str], *, healthy_steps: int | None = None
    ) -> TrialRun:
        """`healthy_steps`: for the run with a kill, those that the job without one has committed."""
        has_kill = healthy_steps is not None
        folder = self.folder / name
        folder.mkdir()
        plan = TrialPlan(folder=str(folder), has_kill=has_kill, timeout_s=self.timeout_s)
        variables = {PLAN_VARIABLE: json.dumps(asdict(plan)), bootstrap.PARENT_PID: str(os.getpid())}
        variables |= OFFLINE_TRACKERS | {"MLFLOW_TRACKING_URI": f"sqlite:///{folder}/mlflow.db"}
        # The sandbox would take a new folder for the user's secret for a temporary one, and remove it under other jobs.
        variables |= variables_on_one_machine()
        environment = {**self._variables_for_cpus(), **environment}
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
                problem = self._wait(launcher, folder, self.workers - has_kill, healthy_steps)
                has_ended = launcher.returncode == 0
            finally:
                _end_processes_with(f"{PLAN_VARIABLE}={variables[PLAN_VARIABLE]}")
                launcher.kill()
                launcher.wait()
        observations = trial_observers.read_observations(folder)
        return TrialRun(
            training=training_of(read_measurements(folder), observations, has_ended=has_ended),
            history=_history(folder),
            output=log.read_text(errors="replace"),
            problem=problem,
        )

    def _wait(self, launcher: subprocess.Popen[bytes], folder: Path, survivors: int, healthy_steps: int | None) -> str:
        deadline = Deadline(self.timeout_s)
        while not deadline.passed():
            with contextlib.suppress(subprocess.TimeoutExpired):
                return f"has ended with status {status}" if (status := launcher.wait(POLL_S)) else ""
            if has_done_its_steps(
                read_measurements(folder),
                committed=len(ledger(_history(folder)).steps),
                survivors=survivors,
                has_framework=any(folder.glob(trial_observers.FILES)),
                healthy_steps=healthy_steps,
            ):
                return ""
        return f"has not done {STEPS} steps within --timeout {self.timeout_s:g}"


def has_done_its_steps(
    measurements: Sequence[Measurement],
    *,
    committed: int,
    survivors: int,
    has_framework: bool,
    healthy_steps: int | None,
) -> bool:
    """The optimizer's steps count. Those of the job only end a run in which that isn't seen, or is made anew.

    A framework's script may step its optimizer every n batches, while the job commits each batch.
    """
    waiting = {measurement.pid for measurement in measurements if measurement.step >= STEPS}
    committed_max = healthy_steps or STEPS * (ACCUMULATION_MAX if has_framework else 1)
    return len(waiting) >= survivors or committed > committed_max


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
