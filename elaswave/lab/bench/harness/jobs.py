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
from typing import Any, Self, TypeVar

from elaswave.base import linux
from elaswave.base.clock import Deadline
from elaswave.base.processes import parent_pid
from elaswave.config import Config
from elaswave.errors import BenchError
from elaswave.lab.bench import train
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


OF_NODES = (FaultKind.NODE, FaultKind.COORDINATOR)  # jobs are started on two nodes for these
RETURNS = (FaultKind.KILL, FaultKind.TWO)
"""Faults whose victims are replaced and waited for. A hung worker may stay so: not all systems replace it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InjectedFault:
    """A fault of the kind `blow`, injected at `t` in wall seconds. `pids` has the workers that it hit, by slot."""

    blow: FaultKind
    t: float
    pids: Mapping[int, int] = field(default_factory=dict)


def victims(blow: FaultKind, workers: int, repetition: int) -> tuple[int, ...]:
    """Return the slots (worker numbers) that a fault of the kind `blow` hits.

    Single victims change with each repetition; slot 0 is never hit alone.
    """
    half = workers // 2
    first = 1 + repetition % (workers - 1)
    hurt: Mapping[FaultKind, Sequence[int]] = {
        FaultKind.TWO: sorted((first, first % (workers - 1) + 1)),
        FaultKind.NODE: range(half, workers),
        FaultKind.COORDINATOR: range(half),
        FaultKind.JOIN: (),
    }
    return tuple(hurt.get(blow, (first,)))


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

    struck_t: float
    slot: int  # the slowest survivor
    recovered_t: float  # when it committed the next step that began after the blow; of a restart, the next new one
    mttr_s: float  # from the blow to that; or the length of the pause
    stall_s: float  # that less a healthy step
    cost_s: float | None = None  # by how much that commit is later than after healthy steps only; None: nobody survived
    healthy_step_s: float  # median over the survivors' last steps before the blow
    back_s: float | None  # from the blow to the first step that all who were replaced, or who joined, have a part in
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


def next_commits(commits: Iterable[LoggedCommit], killed: float, slots: Sequence[int]) -> list[LoggedCommit] | None:
    """Return each survivor's first commit of an attempt that began after the kill; None while one is missing.

    `killed` is the time of the kill, and `slots` has the survivors.

    An older attempt does not count: it may still be completed by a reduction that was over before the kill.
    """
    return _first((commit for commit in commits if commit.begun > killed), slots)


def new_steps(commits: Sequence[LoggedCommit], killed: float, slots: Sequence[int]) -> list[LoggedCommit] | None:
    """Return each slot's first commit of a step that nobody committed before the restart; None while one is missing.

    `killed` is the time of the fault. Steps that are repeated since the checkpoint don't count as a recovery.
    """
    old = {commit.pid for commit in commits if commit.t <= killed}
    last = max((commit.step for commit in commits if commit.pid in old), default=0)
    return _first((commit for commit in commits if commit.pid not in old and commit.step > last), slots)


def _first(commits: Iterable[LoggedCommit], slots: Sequence[int]) -> list[LoggedCommit] | None:
    """Return the first commit of each of the `slots`, in order of time; None if some slot has none."""
    by_slot: dict[int, LoggedCommit] = {}
    for commit in commits:
        if commit.slot in slots:
            by_slot.setdefault(commit.slot, commit)
    return list(by_slot.values()) if len(by_slot) == len(slots) else None


def first_commit_of_replacement(
    commits: Iterable[LoggedCommit], killed: float, slot: int, pid: int
) -> LoggedCommit | None:
    """Return the slot's first commit after the time `killed` by another process than the victim `pid`, if any."""
    return next((c for c in commits if c.slot == slot and c.pid != pid and c.t > killed), None)


def outcome(
    commits: Sequence[LoggedCommit],
    struck_t: float,
    survivors: Sequence[int],
    recovered: LoggedCommit,
    back_t: float | None,
    since_t: float | None = None,
) -> RecoveryCost:
    """Compute what a fault has cost, from the job's commits before and after it. Times are wall seconds.

    Args:
        struck_t: when the fault was injected.
        survivors: the slots whose earlier steps tell how long a healthy step takes.
        recovered: the slowest survivor's first commit after the fault.
        back_t: when the last replacement or new worker first committed; None if none has.
        since_t: when the fault began to cost time, if that was not at `struck_t`.
    """
    healthy_s = healthy_step_s(commits, struck_t, survivors)
    since_t = struck_t if since_t is None else since_t
    of_slot = [commit for commit in commits if commit.slot == recovered.slot and commit.t <= recovered.t]
    last = next((commit for commit in reversed(of_slot) if commit.t <= since_t), None)

    def delay_s(t: float | None) -> float | None:
        """Return how much later the commit at time `t` came than it would have with healthy steps only."""
        if last is None or t is None:
            return None
        step = max(commit.step for commit in commits if commit.t == t)
        return t - last.t - (step - last.step) * healthy_s

    return RecoveryCost(
        struck_t=struck_t,
        slot=recovered.slot,
        recovered_t=recovered.t,
        mttr_s=recovered.t - since_t,
        stall_s=recovered.t - since_t - healthy_s,
        cost_s=delay_s(recovered.t),
        healthy_step_s=healthy_s,
        back_s=None if back_t is None else back_t - struck_t,
        lost_s=delay_s(back_t),
    )


def joined(commits: Sequence[LoggedCommit], started_t: float, workers: int) -> RecoveryCost | None:
    """Return the cost of a worker's join, which is the longest pause of a member; None until it has arrived.

    The new worker was started at `started_t`. It has the last slot, after the job's `workers` earlier ones.
    """
    members = range(workers)
    came_t = next((commit.t for commit in commits if commit.slot == workers), math.inf)
    if not {*members} <= {commit.slot for commit in commits if commit.t > came_t}:
        return None
    pauses = [
        (later.t - earlier.t, earlier.t, later)
        for slot in members
        for earlier, later in pairwise(commit for commit in commits if commit.slot == slot)
        if later.t > started_t and earlier.t < came_t
    ]
    _, since_t, end = max(pauses, key=lambda pause: pause[0])
    return outcome(commits, started_t, members, end, came_t, since_t)


START_TIMEOUT_S = 240.0
STOP_TIMEOUT_S = 20.0
TICK_S = 0.1  # between looks; the figures come from the workers' own stamps
TAIL_BYTES = 2000
MONITOR_INTERVAL_S = 0.05
"""How often torchrun looks at its workers; as in `elaswave launch`, and half of torchrun's default."""
_JOB_VARIABLES = ("ELASWAVE_", "PET_", "TORCHELASTIC_", "MASTER_", "TORCHFT_")
"""Name prefixes of the environment variables that describe this process or another job."""

Result = TypeVar("Result")


class Processes(ExitStack):
    """A temporary folder and the processes that run in it; leaving the context ends the processes and removes it.

    The processes ask the kernel to end them when this process ends.
    """

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(tempfile.mkdtemp(prefix="elaswave-bench-"))
        self._started: dict[str, subprocess.Popen[bytes]] = {}
        self._may_end: set[str] = set()  # names of the processes whose exit is no error
        self._watched: dict[int, int] = {}  # the pidfd of each worker, by pid
        self.callback(self._clear)

    def start(self, name: str, module: str, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        """Run `python -m module arguments`, tied to this process's life; its output goes to a file."""
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(_JOB_VARIABLES)}
        with (self.folder / f"{name}.out").open("ab") as output:
            self._started[name] = subprocess.Popen(
                [sys.executable, "-m", train.__name__, "tied", module, *arguments],
                env={
                    **inherited,
                    **train.ON_LOOPBACK,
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
        if pid not in self._watched:
            with suppress(ProcessLookupError):
                self._watched[pid] = linux.pidfd_open(pid)

    def send(self, pid: int, number: int) -> float:
        """Send a watched worker a signal; returns the wall seconds just before."""
        if pid not in self._watched:
            raise BenchError(f"worker {pid} was gone before it could be hurt")
        before = time.time()
        linux.pidfd_send_signal(self._watched[pid], number)
        return before

    def starter_of(self, pid: int) -> str:
        """Return the name under which the parent of a process was started, or "" if it wasn't started here."""
        starter = parent_pid(pid)
        return next((name for name, process in self._started.items() if process.pid == starter), "")

    def signal(self, name: str, number: int) -> None:
        """Send a signal to the process started under this name. From this call on, `wait` tolerates its end."""
        self._may_end.add(name)
        self._started[name].send_signal(number)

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

    def wait(self, look: Callable[[], Result | None], timeout_s: float, what: str) -> Result:
        """Poll `look` until it returns something other than None, and return that.

        Raises BenchError, with the end of what was printed, when it took too long or a process ended by itself.
        """
        deadline = Deadline(timeout_s)
        while (result := look()) is None:
            running = {name: process for name, process in self._started.items() if name not in self._may_end}
            ended = [name for name, process in running.items() if process.poll() is not None]
            if deadline.passed() or ended:
                why = f"{', '.join(ended)} ended" if ended else f"not within {timeout_s:g} s"
                tails = {name: (self.folder / f"{name}.out").read_bytes()[-TAIL_BYTES:] for name in self._started}
                outputs = (f"--- {name}\n{tail.decode(errors='replace')}" for name, tail in tails.items())
                raise BenchError("\n".join([f"{what}: {why}", *outputs]))
            time.sleep(TICK_S)
        return result

    def _clear(self) -> None:
        """Kill all started processes and any watched worker that outlives them, and remove the folder."""
        self.end(*self._started)
        deadline = Deadline(STOP_TIMEOUT_S)
        for fd in self._watched.values():  # they die with their agents; a worker that did not ask for that is killed
            if not select.select([fd], [], [], min(1.0, deadline.left_s()))[0]:
                linux.pidfd_send_signal(fd, signal.SIGKILL)
            os.close(fd)
        self._watched.clear()
        shutil.rmtree(self.folder, ignore_errors=True)


def run_python(what: str, words: Sequence[str], timeout_s: float, cwd: Path | None = None, **variables: str) -> str:
    """Run `python WORDS...` with these further environment variables, and return its standard output.

    Raises BenchError, which calls it `what`, if it fails or takes too long.
    """
    options = {"cwd": cwd, "env": {**os.environ, **train.ON_LOOPBACK, **variables}, "timeout": timeout_s}
    try:
        done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False, **options)
    except subprocess.TimeoutExpired as late:
        raise BenchError(f"{what}: not done in {timeout_s:.0f} s") from late
    if done.returncode:
        raise BenchError(f"{what} ended with {done.returncode}:\n{(done.stdout + done.stderr)[-2 * TAIL_BYTES :]}")
    return done.stdout


def torchrun_arguments(workers: int, *words: str, more: Sequence[str] = ()) -> list[str]:
    """Return the arguments of a torchrun that may restart its workers many times.

    It runs a single node, unless `more` says otherwise.
    """
    return [
        *(more or ["--standalone"]),
        f"--nproc-per-node={workers}",
        "--max-restarts=100000",
        f"--monitor-interval={MONITOR_INTERVAL_S}",
        "-m",
        *words,
    ]


def rendezvous(port: int, job: str, nodes: str) -> list[str]:
    return [f"--nnodes={nodes}", "--rdzv-backend=elaswave", f"--rdzv-endpoint=127.0.0.1:{port}", f"--rdzv-id={job}"]


class LoggedJob:
    """A training job of `workers` slots, numbered from 0, whose workers write an event for every committed step.

    `word`: what they run, see `train`.
    """

    module = ""  # that runs the program, if it is another one than usual
    returns: tuple[FaultKind, ...] = RETURNS  # blows after which it is waited for those who take the places of the lost
    warm_steps = HEALTHY_STEPS + 5  # before a fault
    fewest_warm_steps = 4  # where steps take seconds

    def __init__(self, config: Config, workers: int, word: str) -> None:
        self._config = config
        self._workers = workers
        self._word = word  # the name of the workers' program, see `train.program`
        self._worker_options: dict[str, Any] = {}  # what a `train.Worker` knows besides the config
        self._commits: list[LoggedCommit] = []

    def fine_tuning(self, model: str) -> Self:
        """Train one of `fine_tuning.MODELS` instead, a batch on each worker; its steps take seconds."""
        batch = {"train_batch_size": self._workers, "micro_batch_size": 1}
        self._config = self._config.model_copy(update={"training": self._config.training.model_copy(update=batch)})
        self._worker_options["pretrained"] = model
        self.warm_steps = self.fewest_warm_steps
        return self

    def start(self, processes: Processes, blow: FaultKind) -> None:
        """Start the job's processes, laid out so that a fault of the kind `blow` can be injected later."""
        raise NotImplementedError

    def _launch(
        self, processes: Processes, name: str, workers: int, rendezvous: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        """Start a torchrun under this `name` with so many workers of this job.

        `rendezvous` has torchrun's options for meeting other nodes, and `variables` are added to the environment.
        """
        (module, *words), program_variables = train.program(
            self._word, self._config, processes.folder, **self._worker_options
        )
        arguments = torchrun_arguments(workers, self.module or module, *words, more=rendezvous)
        processes.start(
            name, "torch.distributed.run", arguments, {**program_variables, **train.FOR_DEEPSPEED, **variables}
        )

    def _follow(self, folder: Path) -> None:
        """Set the run folder whose events `commits` reads."""
        self.folder = folder
        self._follower = Follower(folder)

    def ready(self) -> bool:
        """Return whether all that the job needs before a fault is there, such as its standbys."""
        return True

    def strike(self, processes: Processes, blow: FaultKind, pids: Mapping[int, int]) -> InjectedFault:
        """Inject a fault of the kind `blow` into the workers `pids`, or add a worker for a join; return its record."""
        if blow is FaultKind.JOIN:
            started_t = time.time()
            self._add_worker(processes)
            return InjectedFault(blow=blow, t=started_t)
        if blow in OF_NODES:
            return InjectedFault(blow=blow, t=self._end_nodes(processes, blow, pids), pids=pids)
        times = [
            processes.send(pid, signal.SIGSTOP if blow is FaultKind.HANG else signal.SIGKILL) for pid in pids.values()
        ]
        return InjectedFault(blow=blow, t=times[0], pids=pids)

    def _start_node(self, processes: Processes, number: int, workers: int) -> None:
        raise NotImplementedError

    def _add_worker(self, processes: Processes) -> None:
        self._start_node(processes, 1, 1)  # node number 1, with one worker

    def _end_nodes(self, processes: Processes, blow: FaultKind, pids: Mapping[int, int]) -> float:
        """SIGKILL the agents that started these workers, and return the wall seconds just before."""
        return processes.end(*{processes.starter_of(pid) for pid in pids.values()})

    def commits(self) -> list[LoggedCommit]:
        """Read the workers' new events, and return all commits so far in order of time."""
        for event in self._follower.poll():
            self._observe(event)
        self._commits.sort(key=lambda commit: commit.t)
        return self._commits

    def _observe(self, event: RawEvent) -> None:
        """Record a worker's event of a committed step. Subclasses whose jobs write other events filter those out."""
        t = event["t"]
        commit = LoggedCommit(slot=event["rank"], pid=event["pid"], step=event["step"], begun=t - event["step_s"], t=t)
        self._commits.append(commit)

    def survivors(self, struck: InjectedFault) -> list[int]:
        return [slot for slot in range(self._workers) if slot not in struck.pids]

    def outcome(self, processes: Processes, struck: InjectedFault) -> RecoveryCost | None:
        """Return the fault's cost once the survivors have gone on and the expected replacements are back; else None."""
        commits = self.commits()
        survivors = self.survivors(struck)
        if struck.blow is FaultKind.JOIN:
            return joined(commits, struck.t, self._workers)
        recovered = next_commits(commits, struck.t, survivors)
        returned = [first_commit_of_replacement(commits, struck.t, slot, pid) for slot, pid in struck.pids.items()]
        if recovered is None or (struck.blow in self.returns and None in returned):
            return None
        back_t = max((commit.t for commit in returned if commit is not None), default=None)
        return outcome(commits, struck.t, survivors, recovered[-1], back_t)
