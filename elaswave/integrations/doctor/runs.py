"""The runs of `elaswave doctor SCRIPT`: each has the script's first steps, in a write sandbox.

The caches of compilers, of the Hub and of `datasets` are filled for real. W&B, MLflow, Comet, Neptune, ClearML and
SwanLab are taken offline by their environment variables. The sandbox creates no links, and the listing of an existing
folder lacks the new files.
"""

import contextlib
import json
import os
import re
import subprocess
from collections.abc import Generator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import torch

from elaswave.base.clock import Deadline
from elaswave.base.tried_sources import TRIAL_VARIABLE
from elaswave.cli.agents import agent_environment, torchrun_words
from elaswave.cli.run import job_variables
from elaswave.cli.watched_job import POLL_S, JobRun, WatchedJob, end_processes_with, history_of, start_module
from elaswave.config.given import SETTINGS_VARIABLE
from elaswave.integrations.doctor.training import Training, training_of
from elaswave.integrations.trial import observers, written_files
from elaswave.integrations.trial.course import STEPS, STOPS, Kill, Milestone, TrialPlan, read_milestones
from elaswave.integrations.trial.probe import PLAN_VARIABLE, Measurement, read_measurements
from elaswave.launch import write_sandbox
from elaswave.launch.agent import started_script
from elaswave.launch.agent.fork_server import ForkServer, can_fork
from elaswave.launch.agent.program import USES_FORK_SERVER
from elaswave.launch.agent.worker_process import without_own_settings
from elaswave.launch.launch_settings import TORCHRUN_MODULE, UNPATCHED, free_port
from elaswave.reports.history import History
from elaswave.reports.steps import ledger
from elaswave.run import run_folder

KILL = '[[fault]]\nwhat = "kill"\nranks = [{rank}]\nstep = {step}\nphase = "forward"\n'
ACCUMULATION_MAX = 256  # steps of a job for one of its optimizer; bounds a run whose optimizer is never seen
AGENT_MODULES = ("torch.distributed.launcher", "elaswave.launch.agent.local_agent", "elaswave.control.service.node")
SEARCH_SHARE = 0.1  # of the timeout, for the updates between the compared ones and a checkpoint
GIVEN_UP = re.compile(r"elaswave: (.* is not replaced any more.*)")  # an agent's lines, as is the next
FAILED = re.compile(r"(rank \d+) \(pid (\d+)\) ended with an error:\n(?:.*\n)*?([\w.]+(?:: .*)?)\n")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialRun(JobRun):
    """The result of one trial run: what it has trained, its events and output, and how far it has come."""

    training: Training | None  # None without two steps of an optimizer
    has_ended: bool = False  # the script has come to its end
    milestones: Sequence[Milestone] = ()
    untested_sources: Sequence[str] = ()  # of the frameworks with which it has trained
    compared_step: int | None = None  # the job's step that ends the compared updates; None if it had fewer
    last_step: int = 0  # the job's last one that another update has followed


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial(WatchedJob):
    """A script to try, with the methods that run its first steps under torchrun and under elaswave."""

    earlier_sandboxes: Sequence[Mapping[str, str]] = ()  # each run begins with the files of these

    @contextlib.contextmanager
    def with_server(self) -> Generator[Trial]:
        """Yield a copy of the trial whose agents and workers are forks of one process that has done the imports.

        That saves each run the time to import. Where forks are not possible, the trial itself is yielded.
        """
        if os.environ.get(USES_FORK_SERVER) == "0" or not can_fork(self.words):
            yield self
            return
        folder = self.folder / "imports"
        with self.sandbox(folder) as sandbox, (folder / "output.log").open("w") as output:
            environment = {"OMP_NUM_THREADS": "1"} | self.environment() | sandbox
            server = ForkServer(started_script.StartedScript(self.words), AGENT_MODULES, environment, output.fileno())
            try:
                is_ready = False
                with contextlib.suppress(OSError):  # an import has ended it, which the runs will show
                    is_ready = server.wait_for_imports()
                yield replace(self, server=server, earlier_sandboxes=[sandbox]) if is_ready else self
            finally:
                server.stop()
                end_processes_with(f"{TRIAL_VARIABLE}={self.folder}")

    @contextlib.contextmanager
    def sandbox(self, folder: Path) -> Generator[dict[str, str]]:
        """Create a run's folder, and yield the variables of a write sandbox, which keeps the user's files untouched.

        The folder itself is really written. The sandbox begins with the files of `earlier_sandboxes`.
        """
        folder.mkdir()
        with write_sandbox.for_whole_job([f"{folder}/", _datasets_cache()]) as sandbox:
            for earlier in self.earlier_sandboxes:
                written_files.copy_files(earlier, sandbox)
            yield sandbox | {"MLFLOW_TRACKING_URI": f"sqlite:///{folder}/mlflow.db"}

    def environment(self) -> dict[str, str]:
        return {**self._variables_for_cpus(), **os.environ, **self._own_variables()}

    def under_torchrun(self, name: str = "torchrun") -> TrialRun:
        """Run the script under plain torchrun.

        Its workers are new interpreters, which exposes a script that trains differently in a fork.
        """
        options = [f"--nproc-per-node={self.workers}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        options.append("--rdzv-backend=static")  # whatever PET_RDZV_BACKEND says
        command = [TORCHRUN_MODULE, *options, "-m", "--", started_script.__name__, *self.words]
        with self.sandbox(self.folder / name) as sandbox:
            environment = without_own_settings(self.environment()) | sandbox | {UNPATCHED: "1"}
            return self._run(self._plan(name), command, environment, None)

    def with_fast_numerics(self) -> TrialRun:
        return self._run_job(self._plan("fast"), "--training.numerics=fast")

    def under_elaswave(self) -> TrialRun:
        """Run the script under elaswave without faults, through the compared updates and on to its first checkpoint."""
        return self._run_job(replace(self._plan("elaswave"), seeks_checkpoint=True))

    def with_kill(self, kill: Kill) -> TrialRun:
        return self._run_job(replace(self._plan("killed"), kill=kill))

    def with_kill_of_main(self, kill: Kill) -> TrialRun:
        """Run the script under elaswave, with the main worker killed.

        The others wait for the replacement, as they might otherwise do the few steps before it has started.
        """
        return self._run_job(replace(self._plan("main-killed"), kill=kill), f"--elasticity.min_workers={self.workers}")

    def _plan(self, name: str) -> TrialPlan:
        return TrialPlan(folder=str(self.folder / name), timeout_s=self.timeout_s)

    def _run_job(self, plan: TrialPlan, setting: str = "") -> TrialRun:
        """Run the script with the agent that `elaswave run` would start, and return the result."""
        with self.sandbox(Path(plan.folder)) as sandbox:
            folder = run_folder.create(Path(plan.folder), "trial", option="--runs")
            variables = job_variables(folder, spares=0, faults=None)
            if plan.kill is not None:
                faults = Path(plan.folder, "kill.toml")
                faults.write_text(KILL.format(rank=plan.kill.rank, step=plan.kill.step))
                variables = job_variables(folder, spares=None, faults=str(faults))
            variables[SETTINGS_VARIABLE] = f"{os.environ.get(SETTINGS_VARIABLE, '')} {setting}"
            job = self._job_spec(folder, variables | sandbox)
            environment = self._variables_for_cpus() | agent_environment(job)
            return self._run(plan, torchrun_words(job, 0), environment, self.server)

    def _variables_for_cpus(self) -> dict[str, str]:
        """Return the variables that make frameworks train across processes on CPUs; none with an accelerator.

        Unless they are told, frameworks let each process on a CPU train alone. They also do so after a fallback.
        """
        if torch.accelerator.is_available():
            return {}
        return {"ACCELERATE_USE_CPU": "1", "PL_TRAINER_DEVICES": str(self.workers)}

    def _run(
        self, plan: TrialPlan, command: Sequence[str], environment: Mapping[str, str], server: ForkServer | None
    ) -> TrialRun:
        """Start torchrun for one trial run, wait until it has done its steps, kill it, and return its measurements."""
        folder = Path(plan.folder)
        log = folder / "output.log"
        launcher = start_module(command, {**environment, PLAN_VARIABLE: json.dumps(asdict(plan))}, log, server)
        try:
            problem = self._wait(launcher, plan)
            has_ended = launcher.returncode == 0
        finally:
            self.end_processes(launcher)
        measurements = read_measurements(folder)
        return TrialRun(
            training=training_of(measurements, observers.read_observations(folder), has_ended=has_ended),
            history=history_of(folder),
            output=log.read_text(errors="replace"),
            problem=problem,
            has_ended=has_ended,
            milestones=read_milestones(folder),
            untested_sources=sorted({source for entry in measurements for source in entry.untested_sources}),
            compared_step=min((entry.job_step for entry in measurements if entry.step == STEPS), default=None),
            last_step=max((entry.job_step for entry in measurements), default=0),
        )

    def _wait(self, launcher: subprocess.Popen[bytes], plan: TrialPlan) -> str:
        """Wait until a run has done what its plan asks, and return its problem, or an empty text if it has none.

        A run with a kill ends at its last step, or at a further failure. Any other run ends when it has stopped
        after the compared updates; it gets `SEARCH_SHARE` of the timeout to come to a checkpoint.
        """
        folder = Path(plan.folder)
        deadline = Deadline(self.timeout_s)
        search: Deadline | None = None  # for the checkpoint, once the compared updates are done
        while search is not None or not deadline.passed():
            with contextlib.suppress(subprocess.TimeoutExpired):
                return f"has ended with status {status}" if (status := launcher.wait(POLL_S)) else ""
            has_stopped = any(milestone.what in STOPS for milestone in read_milestones(folder))
            if plan.kill is not None:
                history = history_of(folder)
                has_stopped |= any(commit.step > plan.kill.last_step for commit in history.commits)
                if has_stopped or further_failure(history, (folder / "output.log").read_text(errors="replace")):
                    return ""
            elif search is not None or len(_past_compared_updates(read_measurements(folder))) >= self.workers:
                search = search or Deadline(SEARCH_SHARE * self.timeout_s)
                if has_stopped or search.passed():
                    return ""
            elif lacks_updates(
                committed=len(ledger(history_of(folder)).steps),
                measurements=read_measurements(folder),
                has_framework=any(folder.glob(observers.FILES)),
            ):
                return ""
        return f"has not done its steps within --timeout {self.timeout_s:g}"


def further_failure(history: History, output: str) -> str:
    """Describe a failure that has followed the trial's kill, even if the job goes on; empty if there is none.

    That is a rank that is given up, or an error of a worker that has trained. A new worker may fail before it trains,
    as the next one then tries another way to join.
    """
    trained = {commit.worker_id for commit in history.commits}
    pids = {member.pid for member in history.members if member.worker_id in trained}
    errors = [f"{rank} has failed with {error}" for rank, pid, error in FAILED.findall(output) if int(pid) in pids]
    return next(iter([*GIVEN_UP.findall(output), *errors]), "")


def _past_compared_updates(measurements: Sequence[Measurement]) -> set[int]:
    """Return the pids of the processes that have done all `STEPS` compared updates."""
    return {measurement.pid for measurement in measurements if measurement.step >= STEPS}


def lacks_updates(*, committed: int, measurements: Sequence[Measurement], has_framework: bool) -> bool:
    """Return whether a trial run should stop waiting for its `STEPS` updates, as the job has committed too many steps.

    That happens if the optimizer isn't seen, or is made anew. With a framework the limit is higher: its script may step
    the optimizer every n batches, while the job commits each batch.
    """
    return not _past_compared_updates(measurements) and committed > STEPS * (ACCUMULATION_MAX if has_framework else 1)


def _datasets_cache() -> str:
    """Return the cache folder of Hugging Face's datasets. It stays writable, so that data are prepared only once."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return os.environ.get("HF_DATASETS_CACHE") or f"{os.environ.get('HF_HOME') or f'{caches}/huggingface'}/datasets"
