"""Jobs into which faults are injected: their processes, the kinds of faults, and what a fault has cost."""

import math
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Self

from elaswave.base import linux
from elaswave.base.clock import Deadline
from elaswave.base.processes import parent_pid
from elaswave.config import Config
from elaswave.errors import BenchError
from elaswave.lab.bench import train
from elaswave.lab.bench.harness import forked
from elaswave.lab.bench.harness.forked import STOP_TIMEOUT_S
from elaswave.launch import bootstrap
from elaswave.run.event_files import Follower
from elaswave.run.event_reading import RawEvent


class FaultKind(StrEnum):
    KILL = "kill"  # SIGKILL of a worker in the middle of a step
    HANG = "hang"  # SIGSTOP of a worker
    TWO = "two"  # SIGKILL of two workers at once
    NODE = "node"  # SIGKILL of an agent that does not lead, with half of the workers
    COORDINATOR = "coordinator"  # SIGKILL of whatever the others need to agree, with the workers beside it
    JOIN = "join"  # another worker comes


NODE_FAULTS = (FaultKind.NODE, FaultKind.COORDINATOR)  # jobs are started on two nodes for these
KINDS_WITH_REPLACEMENT = (FaultKind.KILL, FaultKind.TWO)
"""Faults whose victims are replaced and waited for. A hung worker may stay so: not all systems replace it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InjectedFault:
    """A fault that was injected at `t` in wall seconds. `pids` has the workers that it hit, by slot."""

    kind: FaultKind
    t: float
    pids: Mapping[int, int] = field(default_factory=dict)


def victims(fault_kind: FaultKind, workers: int, repetition: int) -> tuple[int, ...]:
    """Return the slots (worker numbers) into which a fault of this kind is injected.

    Single victims change with each repetition; slot 0 is never hit alone.
    """
    half = workers // 2
    first = 1 + repetition % (workers - 1)
    slots_by_kind: Mapping[FaultKind, Sequence[int]] = {
        FaultKind.TWO: sorted((first, first % (workers - 1) + 1)),
        FaultKind.NODE: range(half, workers),
        FaultKind.COORDINATOR: range(half),
        FaultKind.JOIN: (),
    }
    return tuple(slots_by_kind.get(fault_kind, (first,)))


HEALTHY_STEPS = 20  # most recent steps before the fault that tell how long a healthy step takes


@dataclass(frozen=True, slots=True, kw_only=True)
class LoggedCommit:
    """A worker's report that a step is complete. The attempt at that step began at `begun`, in wall seconds."""

    slot: int
    pid: int
    step: int
    begun: float
    t: float
    has_checks: bool = False  # it has computed a batch twice, as few steps of a long run do


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryCost:
    """The time that one fault has cost. For a join, that is the longest pause between two commits of one worker."""

    injected_t: float
    slot: int  # the slowest survivor
    recovered_t: float  # when it committed the next step that began after the fault; of a restart, the next new one
    mttr_s: float  # from the fault to that; or the length of the pause
    stall_s: float  # that less a healthy step
    cost_s: float | None = None  # by how much that commit is later than after healthy steps only; None: nobody survived
    healthy_step_s: float  # median over the survivors' last steps before the fault
    back_s: float | None  # from the fault to the first step in which all replacements or new workers take part
    lost_s: float | None = None  # as `cost_s`, but of that step: it includes the transfer of the state
    phases_s: Mapping[str, float] = field(default_factory=dict)


# Commits are given in order of time.


def healthy_step_s(commits: Sequence[LoggedCommit], until: float, slots: Sequence[int]) -> float:
    """Return the median time between a worker's commits, over the slots' last typical steps before `until`."""
    pairs = list[tuple[LoggedCommit, LoggedCommit]]()
    for slot in slots:
        pairs += pairwise(
            [commit for commit in commits if commit.slot == slot and commit.t <= until][-HEALTHY_STEPS - 1 :]
        )
    typical = [(earlier, later) for earlier, later in pairs if not later.has_checks]
    return median(later.t - earlier.t for earlier, later in typical or pairs)


def first_commits_after(
    commits: Iterable[LoggedCommit], killed_t: float, slots: Sequence[int]
) -> list[LoggedCommit] | None:
    """Return each survivor's first committed step that began after the kill; None while one is missing.

    `killed_t` is the time of the kill, and `slots` has the survivors' worker numbers.

    An older attempt does not count: it may still be completed by a reduction that was over before the kill.
    """
    return _first_of_each_slot((commit for commit in commits if commit.begun > killed_t), slots)


def first_new_commits(
    commits: Sequence[LoggedCommit], killed_t: float, slots: Sequence[int]
) -> list[LoggedCommit] | None:
    """Return each slot's first commit of a step that nobody committed before the restart; None while one is missing.

    `killed_t` is the time of the fault. Steps that are repeated since the checkpoint don't count as a recovery.
    """
    old = {commit.pid for commit in commits if commit.t <= killed_t}
    last = max((commit.step for commit in commits if commit.pid in old), default=0)
    return _first_of_each_slot((commit for commit in commits if commit.pid not in old and commit.step > last), slots)


def _first_of_each_slot(commits: Iterable[LoggedCommit], slots: Sequence[int]) -> list[LoggedCommit] | None:
    """Return the first committed step of each worker in `slots`, in order of time; None if one of them has none."""
    by_slot: dict[int, LoggedCommit] = {}
    for commit in commits:
        if commit.slot in slots:
            by_slot.setdefault(commit.slot, commit)
    return list(by_slot.values()) if len(by_slot) == len(slots) else None


def first_commit_of_replacement(
    commits: Iterable[LoggedCommit], killed_t: float, slot: int, pid: int
) -> LoggedCommit | None:
    """Return the slot's first commit after the time `killed_t` by another process than the victim `pid`, if any."""
    return next((c for c in commits if c.slot == slot and c.pid != pid and c.t > killed_t), None)


def recovery_cost(
    commits: Sequence[LoggedCommit],
    injected_t: float,
    survivors: Sequence[int],
    recovered: LoggedCommit,
    replaced_t: float | None,
    since_t: float | None = None,
) -> RecoveryCost:
    """Compute what a fault has cost, from the job's commits before and after it. Times are wall seconds.

    Args:
        injected_t: when the fault was injected.
        survivors: the slots whose earlier steps tell how long a healthy step takes.
        recovered: the slowest survivor's first commit after the fault.
        back_t: when the last replacement or new worker first committed; None if none has.
        since_t: when the fault began to cost time, if that was not at `injected_t`.
    """
    healthy_s = healthy_step_s(commits, injected_t, survivors)
    since_t = injected_t if since_t is None else since_t
    slot_commits = [commit for commit in commits if commit.slot == recovered.slot and commit.t <= recovered.t]
    last_healthy = next((commit for commit in reversed(slot_commits) if commit.t <= since_t), None)

    def delay_s(t: float | None) -> float | None:
        """Return how much later the commit at time `t` came than it would have with healthy steps only."""
        if last_healthy is None or t is None:
            return None
        step = max(commit.step for commit in commits if commit.t == t)
        return t - last_healthy.t - (step - last_healthy.step) * healthy_s

    return RecoveryCost(
        injected_t=injected_t,
        slot=recovered.slot,
        recovered_t=recovered.t,
        mttr_s=recovered.t - since_t,
        stall_s=recovered.t - since_t - healthy_s,
        cost_s=delay_s(recovered.t),
        healthy_step_s=healthy_s,
        back_s=None if replaced_t is None else replaced_t - injected_t,
        lost_s=delay_s(replaced_t),
    )


def join_cost(commits: Sequence[LoggedCommit], started_t: float, workers: int) -> RecoveryCost | None:
    """Return the cost of a worker's join, which is the longest pause of a member; None until it has arrived.

    The new worker was started at `started_t`. It has the last slot, after the job's `workers` earlier ones.
    """
    members = range(workers)
    arrived_t = next((commit.t for commit in commits if commit.slot == workers), math.inf)
    if not {*members} <= {commit.slot for commit in commits if commit.t > arrived_t}:
        return None
    pauses = [
        (later.t - earlier.t, earlier.t, later)
        for slot in members
        for earlier, later in pairwise(commit for commit in commits if commit.slot == slot)
        if later.t > started_t and earlier.t < arrived_t
    ]
    _, since_t, end = max(pauses, key=lambda pause: pause[0])
    return recovery_cost(commits, started_t, members, end, arrived_t, since_t)


START_TIMEOUT_S = 240.0
POLL_S = 0.1  # the figures come from the workers' own timestamps
TAIL_BYTES = 2000
MONITOR_INTERVAL_S = 0.05
"""How often torchrun looks at its workers; as in `elaswave launch`, and half of torchrun's default."""
_JOB_VARIABLES = ("ELASWAVE_", "PET_", "TORCHELASTIC_", "MASTER_", "TORCHFT_")
"""Name prefixes of the environment variables that describe this process or another job."""


class Processes(ExitStack):
    """A temporary folder and the processes that run in it; leaving the context ends the processes and removes it.

    The processes ask the kernel to end them when this process ends.
    """

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(tempfile.mkdtemp(prefix="elaswave-bench-"))
        self._started: dict[str, subprocess.Popen[bytes]] = {}
        self._may_end: set[str] = set()  # names of the processes whose exit is no error
        self._pidfds: dict[int, int] = {}  # the pidfd of each worker, by pid
        self.callback(self._clean_up)

    def start(self, name: str, module: str, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        """Run `python -m module arguments`, tied to this process's life; its output goes to a file."""
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(_JOB_VARIABLES)}
        with (self.folder / f"{name}.out").open("ab") as output:
            self._started[name] = subprocess.Popen(
                [sys.executable, "-m", train.__name__, "tied", module, *arguments],
                env={
                    **inherited,
                    **forked.ON_LOOPBACK,
                    "OMP_NUM_THREADS": "1",
                    bootstrap.PARENT_PID: str(os.getpid()),
                    **environment,
                },
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def watch(self, pid: int) -> None:
        """Open a pidfd of a worker, so that it can be signalled safely and is killed at the end if it is left over."""
        if pid not in self._pidfds:
            with suppress(ProcessLookupError):
                self._pidfds[pid] = linux.pidfd_open(pid)

    def send(self, pid: int, signal_number: int) -> float:
        """Send a watched worker a signal; returns the wall seconds just before."""
        if pid not in self._pidfds:
            raise BenchError(f"worker {pid} was gone before it could be hurt")
        before = time.time()
        linux.pidfd_send_signal(self._pidfds[pid], signal_number)
        return before

    def parent_name(self, pid: int) -> str:
        """Return the name under which the parent of a process was started, or "" if it wasn't started here."""
        parent = parent_pid(pid)
        return next((name for name, process in self._started.items() if process.pid == parent), "")

    def signal(self, name: str, signal_number: int) -> None:
        """Send a signal to the process started under this name. From this call on, `wait` tolerates its end."""
        self._may_end.add(name)
        self._started[name].send_signal(signal_number)

    def end(self, *names: str) -> float:
        """SIGKILL what was started under these names, all at once; returns the wall seconds just before."""
        before = time.time()
        for name in names:
            self._started[name].kill()
        for name in names:
            self._started.pop(name).wait()
        return before

    def ended(self, name: str) -> int | None:
        """Return the exit status of a process, or None while it runs. From this call on, `wait` tolerates its end."""
        self._may_end.add(name)
        return self._started[name].poll() if name in self._started else 0

    def wait[Result](self, poll: Callable[[], Result | None], timeout_s: float, what: str) -> Result:
        """Poll `poll` until it returns something other than None, and return that.

        Raises BenchError, with the end of what was printed, when it took too long or a process ended by itself.
        """
        deadline = Deadline(timeout_s)
        while (result := poll()) is None:
            running = {name: process for name, process in self._started.items() if name not in self._may_end}
            ended = [name for name, process in running.items() if process.poll() is not None]
            if deadline.passed() or ended:
                why = f"{', '.join(ended)} ended" if ended else f"not within {timeout_s:g} s"
                tails = {name: (self.folder / f"{name}.out").read_bytes()[-TAIL_BYTES:] for name in self._started}
                outputs = (f"--- {name}\n{tail.decode(errors='replace')}" for name, tail in tails.items())
                raise BenchError("\n".join([f"{what}: {why}", *outputs]))
            time.sleep(POLL_S)
        return result

    def _clean_up(self) -> None:
        """Kill all started processes and any watched worker that outlives them, and remove the folder."""
        self.end(*self._started)
        deadline = Deadline(STOP_TIMEOUT_S)
        for fd in self._pidfds.values():  # they die with their agents; a worker that did not ask for that is killed
            if not select.select([fd], [], [], min(1.0, deadline.left_s()))[0]:
                linux.pidfd_send_signal(fd, signal.SIGKILL)
            os.close(fd)
        self._pidfds.clear()
        shutil.rmtree(self.folder, ignore_errors=True)


def run_python(what: str, args: Sequence[str], timeout_s: float, cwd: Path | None = None, **variables: str) -> str:
    """Run `python WORDS...` with these further environment variables, and return its standard output.

    Raises BenchError, which calls it `what`, if it fails or takes too long.
    """
    options = {"cwd": cwd, "env": {**os.environ, **forked.ON_LOOPBACK, **variables}, "timeout": timeout_s}
    try:
        done = subprocess.run([sys.executable, *args], capture_output=True, text=True, check=False, **options)
    except subprocess.TimeoutExpired as timeout:
        raise BenchError(f"{what}: not done in {timeout_s:.0f} s") from timeout
    if done.returncode:
        raise BenchError(f"{what} ended with {done.returncode}:\n{(done.stdout + done.stderr)[-2 * TAIL_BYTES :]}")
    return done.stdout


def torchrun_arguments(workers: int, *args: str, node_options: Sequence[str] = ()) -> list[str]:
    """Return the arguments of a torchrun that may restart its workers many times.

    It runs a single node, unless `node_options` has other rendezvous options.
    """
    return [
        *(node_options or ["--standalone"]),
        f"--nproc-per-node={workers}",
        "--max-restarts=100000",
        f"--monitor-interval={MONITOR_INTERVAL_S}",
        "-m",
        *args,
    ]


def rendezvous(port: int, job: str, nodes: str) -> list[str]:
    return [f"--nnodes={nodes}", "--rdzv-backend=elaswave", f"--rdzv-endpoint=127.0.0.1:{port}", f"--rdzv-id={job}"]


class LoggedJob:
    """A training job of `workers` slots, numbered from 0, whose workers write an event for every committed step.

    `program`: what they run, see `train`.
    """

    module = ""  # that runs the program, if it is another one than usual
    kinds_with_replacement: tuple[FaultKind, ...] = KINDS_WITH_REPLACEMENT  # whose replacements are awaited
    warm_steps = HEALTHY_STEPS + 5  # before a fault
    fewest_warm_steps = 4  # where steps take seconds

    def __init__(self, config: Config, workers: int, program: str) -> None:
        """Describe a job of `workers` workers that run the training `program`, without starting it."""
        self._config = config
        self._workers = workers
        self._program = program  # the name of the workers' program, see `train.program`
        self._worker_options: dict[str, Any] = {}  # what a `train.Worker` knows besides the config
        self._commits: list[LoggedCommit] = []

    def fine_tuning(self, model: str) -> Self:
        """Train one of `fine_tuning.MODELS` instead, a batch on each worker; its steps take seconds."""
        batch = {"train_batch_size": self._workers, "micro_batch_size": 1}
        self._config = self._config.model_copy(update={"training": self._config.training.model_copy(update=batch)})
        self._worker_options["pretrained"] = model
        self.warm_steps = self.fewest_warm_steps
        return self

    def start(self, processes: Processes, fault_kind: FaultKind) -> None:
        """Start the job's processes, laid out so that a fault of this kind can be injected later."""
        raise NotImplementedError

    def _launch(
        self, processes: Processes, name: str, workers: int, rendezvous: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        """Start a torchrun under this `name` with so many workers of this job.

        `rendezvous` has torchrun's options for meeting other nodes, and `variables` are added to the environment.
        """
        (module, *args), program_variables = train.program(
            self._program, self._config, processes.folder, **self._worker_options
        )
        arguments = torchrun_arguments(workers, self.module or module, *args, node_options=rendezvous)
        processes.start(
            name, "torch.distributed.run", arguments, {**program_variables, **train.FOR_DEEPSPEED, **variables}
        )

    def _read_events_from(self, folder: Path) -> None:
        """Set the run folder whose events `commits` reads."""
        self.folder = folder
        self._event_reader = Follower(folder)

    def ready(self) -> bool:
        """Return whether all that the job needs before a fault is there, such as its standbys."""
        return True

    def inject(self, processes: Processes, fault_kind: FaultKind, pids: Mapping[int, int]) -> InjectedFault:
        """Kill or stop the workers `pids` or their nodes, or add a worker for a join; return the fault's record."""
        if fault_kind is FaultKind.JOIN:
            started_t = time.time()
            self._add_worker(processes)
            return InjectedFault(kind=fault_kind, t=started_t)
        if fault_kind in NODE_FAULTS:
            return InjectedFault(kind=fault_kind, t=self._end_nodes(processes, fault_kind, pids), pids=pids)
        times = [
            processes.send(pid, signal.SIGSTOP if fault_kind is FaultKind.HANG else signal.SIGKILL)
            for pid in pids.values()
        ]
        return InjectedFault(kind=fault_kind, t=times[0], pids=pids)

    def _start_node(self, processes: Processes, number: int, workers: int) -> None:
        raise NotImplementedError

    def _add_worker(self, processes: Processes) -> None:
        self._start_node(processes, 1, 1)  # node number 1, with one worker

    def _end_nodes(self, processes: Processes, fault_kind: FaultKind, pids: Mapping[int, int]) -> float:
        """SIGKILL the agents that started these workers, and return the wall seconds just before."""
        return processes.end(*{processes.parent_name(pid) for pid in pids.values()})

    def commits(self) -> list[LoggedCommit]:
        """Read the workers' new events, and return all commits so far in order of time."""
        for event in self._event_reader.poll():
            self._observe(event)
        self._commits.sort(key=lambda commit: commit.t)
        return self._commits

    def _observe(self, event: RawEvent) -> None:
        """Record a worker's event of a committed step. Subclasses whose jobs write other events filter those out."""
        t = event["t"]
        commit = LoggedCommit(slot=event["rank"], pid=event["pid"], step=event["step"], begun=t - event["step_s"], t=t)
        self._commits.append(commit)

    def survivors(self, fault: InjectedFault) -> list[int]:
        return [slot for slot in range(self._workers) if slot not in fault.pids]

    def recovery_cost(self, processes: Processes, fault: InjectedFault) -> RecoveryCost | None:
        """Return the fault's cost once the survivors have gone on and the expected replacements are back; else None."""
        commits = self.commits()
        survivors = self.survivors(fault)
        if fault.kind is FaultKind.JOIN:
            return join_cost(commits, fault.t, self._workers)
        recovered = first_commits_after(commits, fault.t, survivors)
        replacement_commits = [
            first_commit_of_replacement(commits, fault.t, slot, pid) for slot, pid in fault.pids.items()
        ]
        if recovered is None or (fault.kind in self.kinds_with_replacement and None in replacement_commits):
            return None
        replaced_t = max((commit.t for commit in replacement_commits if commit is not None), default=None)
        return recovery_cost(commits, fault.t, survivors, recovered[-1], replaced_t)
