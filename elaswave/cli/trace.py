"""Runs a job on machines that come and go as in a trace of spot capacity; each machine is a torchrun agent.

Time is compressed, but a change waits until the job has absorbed the one before, as it would within a real tick. When
no machine is left, the job ends; with the next one it is started again, as a new run with `checkpoint.resume = "auto"`.
"""

import signal
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.formatting import counted
from elaswave.cli.agents import STOP_MARGIN_S, Agents, JobSpec, RunObserver, agent_environment, say
from elaswave.config import Config
from elaswave.config.schema import Checkpoint
from elaswave.errors import ConfigError
from elaswave.faults.spot_trace import Period, TraceReplay, best_fixed_size, read_trace
from elaswave.launch.command import short_path
from elaswave.launch.launch_settings import TORCHRUN_MODULE
from elaswave.launch.stop_deadline import StopDeadline
from elaswave.reports.state import RunState
from elaswave.reports.status import RunStatus
from elaswave.reports.summary import trace_text
from elaswave.run import run_folder
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import Kind
from elaswave.state.checkpoint import folders
lazy from elaswave.launch.agent.fork_server import ForkServer  # imports torch
lazy from elaswave.launch.agent.started_script import StartedScript

POLL_S = 0.03
AGENT_MODULES = ("elaswave.launch.agent.local_agent", "torch._dynamo", "torch.distributed.checkpoint")


def check_replay(replay: TraceReplay, checkpoint: Checkpoint) -> None:
    """Raise ConfigError unless the trace can be read, and the job resumes by itself."""
    read_trace(Path(replay.file), "--faults")
    if checkpoint.resume != folders.AUTO or not checkpoint.every_steps:
        why = "a trace may take all machines at once; add --checkpoint.resume=auto --checkpoint.every_steps=N"
        raise ConfigError("--faults", replay.file, why)


@dataclass(slots=True)
class WorkLedger:
    """The seconds that workers have spent on steps, from the events of all runs."""

    lost_s: float = 0.0
    lost_steps: int = 0
    _attempt: int = 0  # grows whenever the job goes back to a checkpoint
    _by_step: dict[int, tuple[int, float]] = field(default_factory=dict)  # its attempt, and the seconds in that
    _last_commits: dict[str, RawEvent] = field(default_factory=dict)  # by worker id

    def go_back(self) -> None:
        """Note that the job goes back to a checkpoint, so that earlier work on the repeated steps counts as lost."""
        self._attempt += 1
        self._last_commits = {}

    def observe(self, event: RawEvent) -> None:
        """Add a commit's seconds to the work on its step. If a rollback has repeated the step, earlier work is lost."""
        if event["kind"] == Kind.WENT_BACK:
            self.go_back()
        if event["kind"] != Kind.STEP_COMMITTED:
            return
        before = self._last_commits.get(event["worker_id"])
        self._last_commits[event["worker_id"]] = event
        # Within one view, all the time since the last commit counts, which includes the script's code between steps.
        is_steady = before is not None and before["epoch"] == event["epoch"]
        seconds = event["t"] - before["t"] if before and is_steady else event.get("step_s", 0.0)
        attempt, earlier_s = self._by_step.get(event["step"], (self._attempt, 0.0))
        if attempt != self._attempt:
            self.lost_s += earlier_s
            self.lost_steps += 1
            earlier_s = 0.0
        self._by_step[event["step"]] = self._attempt, earlier_s + seconds

    def kept(self, last_step: int) -> list[float]:
        """Return the workers' seconds for each step up to `last_step`, counting only its last attempt."""
        return [seconds for step, (_, seconds) in self._by_step.items() if step <= last_step]


class Player:
    """Starts and ends agents as the periods of a trace say.

    Attributes:
        is_over: the trace has ended, or the job has ended by itself.
    """

    def __init__(self, config: Config, workers: Sequence[int], replay: TraceReplay) -> None:
        """Read the trace of spot capacity, and prepare to replay it; `workers` has the number on each machine."""
        trace = read_trace(Path(replay.file), "--faults")
        self._config = config
        self._workers = workers
        self._replay = replay
        self._periods = trace.periods(len(workers), replay.seed)
        self._num_ticks = len(trace.counts)
        self._played_ticks = 0
        self._capacity: list[tuple[float, int]] = []  # seconds, and workers, of the periods that have ended
        self._starts_s: list[float] = []  # of each run, the time to its first step
        self._num_runs = 0
        self._num_fallbacks = 0
        self._ledger = WorkLedger()
        self.is_over = False
        self.has_played_all = False
        self._period = Period(0, frozenset())
        self._began_s = SYSTEM.monotonic()
        self._began_t = 0.0  # the wall time of the last change of machines
        self._run = RunState()
        self._running: dict[int, subprocess.Popen[bytes]] = {}  # by machine
        # Agents of preempted machines, and when to kill each.
        self._taken: list[tuple[subprocess.Popen[bytes], Deadline]] = []

    def begin_run(self, agents: Agents) -> None:
        """Start the job on the machines of the present period."""
        self._began_s = SYSTEM.monotonic()
        self._run = RunState()
        self._ledger.go_back()
        self._num_runs += 1
        self._change(agents)

    def status_of_run(self, status_of_agents: int) -> int:
        """Return the exit status of a run that has no agent left: 0 if it has finished, or else the agents'.

        If the trace has taken all machines, the run counts as stopped by SIGTERM.
        """
        if not self._period.machines:
            return 128 + signal.SIGTERM
        return 0 if self._run.status(over=True) is RunStatus.FINISHED else status_of_agents

    def skip_to_machines(self) -> None:
        """Skip the periods without any machine, up to the end of the trace."""
        while not (self.is_over or self._period.machines):
            self._next_period()

    def tick(self, agents: Agents, events: Iterable[RawEvent]) -> None:
        """Advance the replay of the spot trace: process new events, kill preempted agents, and change machines if due.

        A preempted agent is killed when its grace period is over. Each agent stands for one machine.
        """
        for event in events:
            if event["kind"] == Kind.STEP_COMMITTED and not self._run.event_counts[Kind.STEP_COMMITTED]:
                self._starts_s.append(event["t"] - self._began_t)
            self._num_fallbacks += event["kind"] == Kind.WENT_BACK
            self._run.observe(event)
            self._ledger.observe(event)
        for process, deadline in self._taken:
            if deadline.passed():
                process.kill()
        self._taken = [(process, deadline) for process, deadline in self._taken if process.returncode is None]
        if self.is_over or not self._period.machines:
            return
        if agents.is_stopping or any(process.returncode is not None for process in self._running.values()):
            self._end_period()
            self.is_over = True
            self._kill_agents_without_members()
        elif self._is_change_due():
            self._next_period()
            self._change(agents)

    def _is_change_due(self) -> bool:
        """Return whether the period's time is over, and the job has absorbed the last change of machines.

        After `elasticity.start_timeout_s`, the next change is due even if the job has not.
        """
        run = self._run
        elasticity = self._config.elasticity
        passed_s = SYSTEM.monotonic() - self._began_s
        if passed_s < self._period.ticks * self._replay.tick_s or run.finished:
            return False
        members = run.members
        # back at its beginning, a sharded job takes no step until all its workers are there again
        may_wait = run.is_waiting or (run.step == 0 and run.event_counts[Kind.WENT_BACK] > 0)
        have_stepped = may_wait or all((member.committed_t or 0.0) > self._began_t for member in members)
        return (len(members) == self._num_workers and have_stepped) or passed_s > elasticity.start_timeout_s

    @property
    def _num_workers(self) -> int:
        return sum(self._workers[machine] for machine in self._period.machines)

    def _end_period(self) -> None:
        """Record how long the period's workers were available, for the goodput, and restart the period's clock."""
        self._capacity.append((SYSTEM.monotonic() - self._began_s, self._num_workers))
        self._played_ticks += self._period.ticks
        self._began_s = SYSTEM.monotonic()

    def _next_period(self) -> None:
        """Move on to the trace's next period, a stretch with the same machines, or note that the trace is over."""
        self._end_period()
        self._period = next(self._periods, Period(0, frozenset()))
        # Only the placeholder after the last period has no ticks.
        self.has_played_all = self.is_over = not self._period.ticks

    def _change(self, agents: Agents) -> None:
        """Start and stop agents, so that exactly the machines of the present period run.

        At the end of the trace all machines get a notice, so that the job saves its step.
        """
        machines = self._period.machines
        notice_s = self._config.elasticity.collective_timeout_s if self.is_over else self._replay.notice_s
        if not self.is_over:
            say(f"trace: {counted(len(machines), 'machine')} from tick {self._played_ticks} of {self._num_ticks}")
        self._began_t = SYSTEM.wall()
        for machine in self._running.keys() - machines:
            process = self._running.pop(machine)
            process.send_signal(signal.SIGTERM if notice_s else signal.SIGKILL)
            self._taken.append((process, Deadline(notice_s)))
        for machine in sorted(machines - self._running.keys()):
            self._running[machine] = agents.start(machine)

    def _kill_agents_without_members(self) -> None:
        """Kill the running agents that have no member in the job, as they would start the job again."""
        run = self._run
        with_members = {run.agents[member.node_id].pid for member in run.members if member.node_id in run.agents}
        for process in self._running.values():
            if process.pid not in with_members:
                process.kill()

    def results(self) -> dict[str, float] | None:
        """Return goodput and other figures for the field `trace` of the event `ended`; None before the first step."""
        useful_s = self._ledger.kept(self._run.step)
        available_s = sum(seconds * workers for seconds, workers in self._capacity)
        if not (sum(useful_s) and available_s):
            return None
        checkpoint_s = (
            self._config.checkpoint.every_steps * sum(useful_s) / len(useful_s)
        )  # worker-seconds between checkpoints
        restart_s = median(self._starts_s)
        has_notice = self._replay.notice_s > 0
        best_fixed = best_fixed_size(self._capacity, lambda size: checkpoint_s / size, restart_s, has_notice=has_notice)
        return {
            "ticks": self._played_ticks,
            "all_ticks": self._num_ticks,
            "runs": self._num_runs,
            "fallbacks": self._num_fallbacks,
            "goodput": sum(useful_s) / available_s,
            "lost": self._ledger.lost_s / available_s,
            "lost_steps": self._ledger.lost_steps,
            "fixed_size": best_fixed.size,
            "fixed_goodput": best_fixed.done_s / available_s,
            "fixed_lost": best_fixed.lost_s / available_s,
        }


def run_on_trace(config: Config, job: JobSpec, folder: Path, replay: TraceReplay) -> tuple[int, Path]:
    """Run until the trace or the job ends; returns the exit status, and the folder of the last run."""
    player = Player(config, job.workers, replay)
    player.skip_to_machines()
    job = replace(job, min_nodes=1)
    # An agent takes seconds to import torch, in which hours of the trace would pass.
    server = ForkServer(StartedScript(["-m", TORCHRUN_MODULE]), AGENT_MODULES, agent_environment(job))
    try:
        server.wait_for_imports()
        while True:
            status = _run_once(config, job, folder, player, server)
            if player.is_over:
                return status, folder
            folder = run_folder.create(folder.parent, run_folder.job_name_of(folder))
            environment = {**job.environment, run_folder.RUN_FOLDER_VARIABLE: str(folder)}
            job = replace(job, run_id=folder.name, log_dir=str(folder / "logs"), environment=environment)
            say(f"run folder {short_path(folder)}; starting the job again")
    finally:
        server.stop()


def _run_once(config: Config, job: JobSpec, folder: Path, player: Player, server: ForkServer) -> int:
    """Run the job until no agent is left, and return the command's exit status in case no further run follows."""
    observer = RunObserver(config, folder, None)
    agents = Agents(job, partial(StopDeadline, config.elasticity, folder, STOP_MARGIN_S), server=server)
    status = None
    try:
        player.begin_run(agents)
        status = agents.wait(lambda: player.tick(agents, observer.tick()), POLL_S)
        player.tick(agents, observer.tick())
        status = player.status_of_run(status)
        player.is_over |= agents.is_stopping
        player.skip_to_machines()
    finally:
        agents.kill()
        results = player.results() if player.is_over else None
        observer.finish(status, table=False, trace=results)
    if results is not None:
        say(f"trace: {trace_text(results)}")
    return 0 if player.has_played_all else status
