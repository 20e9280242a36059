"""Starts the torchrun agents of `elaswave run` and `launch`, forwards signals to them, and waits for their end."""

import os
import select
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

from elaswave.base import outages
from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.base.process_watch import ProcessWatch
from elaswave.base.processes import started_ticks
from elaswave.config import Config
from elaswave.control.protocol.secret import variables_on_one_machine
from elaswave.faults.external_injector import ExternalInjector
from elaswave.faults.hosts import Hosts, address
from elaswave.faults.scenario import load
from elaswave.launch import bootstrap, mailbox
from elaswave.launch.command import Command, elaswave_command, short_path
from elaswave.launch.launch_settings import TORCHRUN_MODULE
from elaswave.launch.restarts.policy import shell_status
from elaswave.launch.stop_deadline import StopDeadline
from elaswave.launch.unedited import marks
from elaswave.launch.worker import arrival, notices
from elaswave.reports.console import Console
from elaswave.reports.state import RunState
from elaswave.run import run_folder
from elaswave.run.event_fields import Ended
from elaswave.run.event_files import Follower, JsonlSink
from elaswave.run.event_reading import RawEvent, as_mapping
from elaswave.run.event_sampling import sample_events
from elaswave.run.events import Kind, Recorder
from elaswave.state.checkpoint import folders

if TYPE_CHECKING:
    from elaswave.launch.agent.fork_server import ForkServer

_PER_PROCESS_VARIABLES = (
    "ELASWAVE_NODE_SOCKET",
    "ELASWAVE_NODE_ID",
    "ELASWAVE_BIND",
    "ELASWAVE_WORKER_ID",
    "ELASWAVE_SPARE",
    "ELASWAVE_RANKS_PENDING",
    marks.OWN_MARK,
    mailbox.VARIABLE,
    arrival.ALL_RESTART,
    bootstrap.SUPERVISE,
    bootstrap.SUPERVISED,
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_ERROR_FILE",
)
"""Variables that belong to a single process; a job that is started inside another one must not inherit them."""


STDOUT = 1
STDERR = 2
TICK_S = 0.1
STOP_MARGIN_S = 10.0  # time for the processes to exit after a planned leave
SEEDS_MAX = 3
MAX_RESTARTS = 100_000  # restarts of one rank. Crash loops have their own back-off and limit.
MONITOR_INTERVAL_S = 0.05
MAX_NODES = 1000  # upper end of torchrun's node range, so that more agents can join a running job


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSpec:
    """The description of a job on this machine, from which its agents' commands and environment are built."""

    run_id: str  # name of the job, the same for all its nodes
    workers: tuple[int, ...]  # number of workers of each agent
    port: int  # loopback port of the job's first node
    log_dir: str  # folder of torch's error files
    started_by: Command  # what the user has typed
    command: tuple[str, ...]  # the workers' command, as the last arguments of torchrun
    environment: Mapping[str, str] = field(default_factory=dict)  # variables in addition to this process's own
    hosts: Hosts | None = None  # emulated; the agents are assigned to them in turn
    min_nodes: int | None = None  # with which the job begins; None: all

    @property
    def endpoint(self) -> str:
        """The rendezvous endpoint: on up to `SEEDS_MAX` hosts, so that one may be lost."""
        if self.hosts is None:
            return f"127.0.0.1:{self.port}"
        return ",".join(f"{address(host)}:{self.port}" for host in range(min(SEEDS_MAX, self.hosts.router.hosts)))


def run_to_end(
    config: Config,
    job: JobSpec,
    folder: Path,
    faults: str | None,
    *,
    brief: bool,
    has_steps: Callable[[], bool] = lambda: True,
) -> int:
    """Start the job's agents, follow the run until they have ended, and return the exit status.

    Args:
        folder: the run folder.
        faults: the file of a scenario of faults to inject, if any.
        brief: omit the table of recoveries and the hints.
        has_steps: tells whether a signal lets the job finish its step, for the message at a signal.
    """
    observer = RunObserver(config, folder, faults)
    status = None
    agents = Agents(job, partial(StopDeadline, config.elasticity, folder, STOP_MARGIN_S), has_steps)
    try:
        for index in range(len(job.workers)):
            agents.start(index)
        status = agents.wait(observer.tick, TICK_S)
        if not status and observer.find_unmet_faults():
            status = 1
    finally:
        agents.kill()
        observer.finish(status, table=not brief)
    if status > 128:  # stopped by a signal
        try:
            say(_describe_stop(job.started_by, folder))
        except OSError:  # the run folder can't be read
            say("stopped by a signal")
    elif not status and not brief:  # an error has printed its own message
        say_finished(folder)
    return status


def _describe_stop(command: Command, folder: Path) -> str:
    """Return the message for a job that a signal has stopped.

    It is what a worker has recorded or, if no worker has come that far, how to resume from the newest checkpoint.
    """
    newest_training = run_folder.of_newest_training(folder)
    last_of_kind = {event.get("kind"): event for event in sample_events(Follower(newest_training))}
    if stopped := last_of_kind.get(Kind.STOPPED):
        return str(stopped["message"])
    if checkpoint := last_of_kind.get(Kind.CHECKPOINT):
        # In a script with several trainings, "auto" lets each one find its own checkpoint.
        value = short_path(checkpoint["path"]) if newest_training == folder else folders.AUTO
        current_resume = as_mapping(run_folder.read_config(folder).get("checkpoint")).get("resume", "")
        return (
            f"stopped by a signal. To resume after step {checkpoint['step']}: {command.resuming(value, current_resume)}"
        )
    return f"stopped by a signal{_where_to_look(folder) if last_of_kind.get(Kind.STEP_COMMITTED) else ''}"


def say_finished(folder: Path) -> None:
    say(f"finished{_where_to_look(folder)}")


def _where_to_look(folder: Path) -> str:
    return f"; see: {elaswave_command('report', short_path(folder))}"


def say(line: str) -> None:
    print(f"elaswave: {line}", flush=True)


def workers_per_agent(workers: int, agents: int) -> tuple[int, ...]:
    return tuple(workers // agents + (n < workers % agents) for n in range(agents))


def torchrun_words(job: JobSpec, index: int) -> list[str]:
    """Return torchrun's module and arguments for the agent with this index."""
    return [
        TORCHRUN_MODULE,
        f"--nnodes={job.min_nodes or len(job.workers)}:{MAX_NODES}",
        f"--nproc-per-node={job.workers[index]}",
        "--rdzv-backend=elaswave",
        f"--rdzv-endpoint={job.endpoint}",
        f"--rdzv-id={job.run_id}",
        f"--max-restarts={MAX_RESTARTS}",
        f"--monitor-interval={MONITOR_INTERVAL_S}",
        f"--log-dir={job.log_dir}",
        *job.command,
    ]


def agent_command(job: JobSpec, index: int) -> list[str]:
    """Return the command line of the agent with this index, within its emulated host if the job has such hosts."""
    command = [sys.executable, "-m", "elaswave.launch.start", *torchrun_words(job, index)]
    return command if job.hosts is None else job.hosts.command(index % job.hosts.router.hosts, command)


def agent_environment(job: JobSpec) -> dict[str, str]:
    """Return the environment of the job's agents: this process's, without what an outer job has set, plus the job's."""
    environment = {name: value for name, value in os.environ.items() if name not in _PER_PROCESS_VARIABLES}
    environment.pop("PET_STANDALONE", None)  # torchrun would drop the backend and the endpoint that it is given
    environment |= variables_on_one_machine()
    environment |= {**job.environment, **job.started_by.as_variable(), bootstrap.PARENT_PID: str(os.getpid())}
    environment |= bootstrap.worker_variables(environment)  # set here, so that the agent can fork its workers
    if job.hosts is not None:
        environment[bootstrap.EMULATED] = "1"
    return environment


class Agents:
    """The running agents of a job. They are killed at the deadline that `begin_stop` returns at the first signal."""

    def __init__(
        self,
        job: JobSpec,
        begin_stop: Callable[[Sequence[mailbox.Mailbox]], Deadline],
        has_steps: Callable[[], bool] = lambda: True,
        server: ForkServer | None = None,
    ) -> None:
        """Prepare to start the agents of a job.

        Args:
            begin_stop: is called at the first signal, and returns the deadline at which the agents are killed.
            has_steps: tells whether a signal lets the job finish its step, for the message at a signal.
            server: a process with the imports done, from which agents are forked where that is possible.
        """
        self._job = job
        self._server = server if job.hosts is None else None
        self._mailbox = mailbox.Mailbox()  # in which the agents ask for more time to stop
        self._environment = agent_environment(job) | self._mailbox.variables
        self._begin_stop = begin_stop
        self._has_steps = has_steps
        self._notice = notices.Notice()
        notices.outlast_terminal()
        self._kill_deadline: Deadline | None = None
        self._processes: dict[ProcessWatch, ChildProcess] = {}

    @property
    def is_stopping(self) -> bool:
        return self._notice.signal is not None

    def start(self, index: int) -> subprocess.Popen[bytes]:
        """Start the agent with this index in `JobSpec.workers`."""
        words = ["-m", *torchrun_words(self._job, index)]
        process = None if self._server is None else self._server.fork(words, self._environment, STDOUT, STDERR)
        if process is None:
            # The agent inherits the mask, and unblocks SIGINT once that no longer raises KeyboardInterrupt.
            blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            try:
                command = agent_command(self._job, index)
                process = subprocess.Popen(command, env=self._environment, start_new_session=True)
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        self._processes[ProcessWatch(process.pid, started_ticks(process.pid))] = ChildProcess(process)
        return process

    def wait(self, tick: Callable[[], object], tick_s: float) -> int:
        """Call `tick` every `tick_s` seconds until all agents have ended.

        Returns the exit status of the one that ended last, or 128 plus the number of the signal that stopped the job.
        """
        status = 0
        with self._handling_signals() as wakeup_fd:
            while self._processes:
                poller = select.poll()
                for source in (*self._processes, wakeup_fd):  # `tick` may start further ones
                    poller.register(source, select.POLLIN)
                until_kill_s = tick_s if self._kill_deadline is None else self._kill_deadline.left_s()
                if wakeup_fd in dict(poller.poll(1000 * min(tick_s, until_kill_s + 0.01))):
                    os.read(wakeup_fd, 64)
                ended = [watch for watch, agent in self._processes.items() if watch.has_ended() or agent.has_ended()]
                for watch in ended:
                    status = self._processes.pop(watch).kill()  # which reaps it
                    watch.close()
                if self._kill_deadline is not None and self._kill_deadline.passed():
                    self._send_signal(signal.SIGKILL)
                tick()
        if self._notice.signal is not None:
            return 128 + self._notice.signal
        return shell_status(status)

    def kill(self) -> None:
        """SIGKILL all remaining agents; the kernel kills their workers with them."""
        self._send_signal(signal.SIGKILL)
        for watch, agent in self._processes.items():
            agent.kill()
            watch.close()
        self._processes.clear()
        self._mailbox.close()

    @contextmanager
    def _handling_signals(self) -> Generator[int]:
        """Handle stop signals while the agents run; yields a descriptor that becomes readable at a signal."""
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        replaced_handlers = {number: signal.signal(number, self._on_signal) for number in notices.launcher_signals()}
        previous_wakeup = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        try:
            yield reader
        finally:
            signal.set_wakeup_fd(previous_wakeup)
            for number, handler in replaced_handlers.items():
                signal.signal(number, handler)
            os.close(reader)
            os.close(writer)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        """Begin a graceful stop at the first signal, and forward it to the agents. A repeated signal kills them."""
        is_first = self._notice.signal is None
        if self._notice.record(number):
            self._kill_deadline = Deadline(0.0)
        if is_first:
            self._kill_deadline = self._begin_stop([self._mailbox])
            when = " after the current step" if outages.attempt(self._has_steps, False) else ""
            say(f"{signal.Signals(number).name}: stopping{when}; repeat it to stop at once")
            self._send_signal(notices.forwarded_signal(number))

    def _send_signal(self, number: int) -> None:
        for watch in self._processes:
            watch.send_signal(number)


class RunObserver:
    """Follows the events of a live run: prints its progress, and injects faults from outside the job."""

    def __init__(self, config: Config, folder: Path, faults: str | None) -> None:
        """Prepare to follow the run in `folder`; `faults` is the file of a scenario to inject, if any."""
        self._follower = Follower(folder)
        self._console = Console(self._follower, sys.stdout, config.training.steps) if config.run.progress else None
        self._recorder = Recorder((JsonlSink(folder, node_id="nemesis"),), {"pid": os.getpid()})
        self._fault_injector = None if faults is None else ExternalInjector(load(faults), folder, self._recorder)
        self._run = RunState()  # sees only the events about injected faults, also those of `elaswave inject`
        self._unseen_events: deque[RawEvent] = deque()
        self._missed_faults: list[str] = []  # faults that were never injected
        self._unmet_faults: list[str] = []  # these, and the faults that were never detected

    def _follow(self) -> None:
        """Read new events into the queue, and print the progress if there is a console."""
        try:
            self._unseen_events += self._console.tick() if self._console is not None else self._follower.poll()
        except OSError:  # the output is closed: continue without printing
            self._console = None

    def tick(self) -> Sequence[RawEvent]:
        """Read the new events, inject the faults that are due, and return the events.

        It doesn't wait for stalled storage beyond a short time, as signals must still be forwarded.
        """
        outages.attempt(self._follow, None)
        events = [self._unseen_events.popleft() for _ in range(len(self._unseen_events))]
        for event in events:
            if event["kind"] in (Kind.FAULT, Kind.WRONG):
                self._run.observe(event)
        if self._fault_injector is not None:
            self._fault_injector.observe(events)
        return events

    def find_unmet_faults(self) -> bool:
        """Record the planned faults that were never injected or never detected, and return whether there are any.

        Call it at the end of a job: with such a fault, the run has proved nothing.
        """
        self._missed_faults = [] if self._fault_injector is None else self._fault_injector.missed_faults()
        self._unmet_faults = [*self._missed_faults, *self._run.unmet_faults]
        return bool(self._unmet_faults)

    def finish(self, status: int | None, *, table: bool, trace: Mapping[str, float] | None = None) -> None:
        """Record the exit status, undo lasting faults, and print the end of the progress and any unmet faults.

        Unmet faults never came, or were never detected. `table`: also print the recoveries. `trace`: the results on a
        trace of spot capacity, which are recorded with the status.
        """
        if status is not None:
            self._recorder.emit(Ended, status=status, missed_faults=self._missed_faults or None, trace=trace)
        if self._fault_injector is not None:
            self._fault_injector.close()
        self._recorder.close()
        with suppress(OSError):
            if self._console is not None:
                self._console.finish(table=table)
            for text in self._unmet_faults:
                say(f"error: {text}")
