"""The kinds of faults: each is one class with its name, its keys, its rules, and what it does.

`Fault` says which methods a kind may define. CONTRIBUTING.md has an example, docs/scenarios.md lists all keys.
"""

import ctypes
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Literal, Self

from pydantic import Field

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.process_watch import ProcessWatch
from elaswave.config import DEEPSPEED_MODEL_NAME, LOOP_MODEL_NAME
from elaswave.errors import LaunchError
from elaswave.faults.fault import Fault, Harm, Limits, Process, Refusal, Target, Undo, Victim, Worker, index_refusals
from elaswave.faults.hosts import find_router
from elaswave.launch.bootstrap import PARENT_PID
from elaswave.run.events import StepPart
lazy from elaswave.faults.bit_flips import flip  # needs torch
lazy from elaswave.faults.wrong_results import set_faults  # needs torch

if TYPE_CHECKING:
    from elaswave.core.member import Member


# -- processes that end or stop -----------------------------------------------------------------------------------


class Kill(Fault):
    """SIGKILL to a worker, or to an agent, whose workers die with it."""

    what: Literal["kill"] = "kill"
    hits_agents: ClassVar[bool] = True
    ends_agents: ClassVar[bool] = True

    def in_worker(self, worker: Worker) -> Harm:
        return Harm(do=lambda: os.kill(os.getpid(), signal.SIGKILL))

    def from_outside(self, run_folder: Path, victims: Sequence[Process]) -> Undo:
        _send(victims, signal.SIGKILL)
        return lambda: None


class Stop(Fault):
    """SIGSTOP, and SIGCONT after `for_s`. The kernel shows a stopped process, so it is replaced after only half of
    `elasticity.suspicion_s`. For a deadlock, which takes longer to detect, use `hold`."""

    what: Literal["stop"] = "stop"
    hits_agents: ClassVar[bool] = True
    for_s: float | None = Field(default=None, gt=0)
    """Seconds until SIGCONT; none is sent if not set."""

    @property
    def lasts_s(self) -> float | None:
        return self.for_s

    def in_worker(self, worker: Worker) -> Harm:
        return Harm(do=lambda: os.kill(os.getpid(), signal.SIGSTOP))

    def from_outside(self, run_folder: Path, victims: Sequence[Process]) -> Undo:
        _send(victims, signal.SIGSTOP)
        return self.undo_for(victims)

    def undo_for(self, victims: Sequence[Process]) -> Undo:
        return lambda: _send(victims, signal.SIGCONT)


class Term(Fault):
    """SIGTERM to the agent of a node, as a scheduler gives notice; SIGKILL after `notice_s`."""

    what: Literal["term"] = "term"
    hits_agents: ClassVar[bool] = True
    ends_agents: ClassVar[bool] = True
    notice_s: float = Field(default=30.0, gt=0)
    """Seconds that the agent has to leave."""

    @property
    def victim_kind(self) -> Victim:
        return Victim.AGENT if self.victim is Victim.WORKER else self.victim

    @property
    def lasts_s(self) -> float:
        return self.notice_s

    def from_outside(self, run_folder: Path, victims: Sequence[Process]) -> Undo:
        _send(victims, signal.SIGTERM)
        return lambda: _send(victims, signal.SIGKILL)


def _send(victims: Sequence[Process], number: signal.Signals) -> None:
    """Signal processes, except those that have ended: their ids may belong to others by now."""
    for victim in victims:
        if (process := ProcessWatch.open(victim.pid, victim.ticks)) is not None:
            with process:
                process.send_signal(number)


# -- what a worker does to itself ---------------------------------------------------------------------------------


class Raise(Fault):
    """An exception in the worker."""

    what: Literal["error"] = "error"

    def in_worker(self, worker: Worker) -> Harm:
        """Return the action that raises an exception in the worker."""

        def fail() -> None:
            raise RuntimeError(f"injected at {self.phase} of step {worker.job.step + 1}")

        return Harm(do=fail)


class Flip(Fault):
    """One bit flips in the memory of the worker."""

    what: Literal["flip"] = "flip"
    target: Target = Target.SHARD
    """Memory to corrupt: `shard` (the worker's part of the optimizer state), `copy` (of a neighbour's part) or
    `weights`; the newest version that is there."""
    shard: int | None = Field(default=None, ge=0)
    """`copy`: the shard whose copy is corrupted; any if not set."""

    def in_worker(self, worker: Worker) -> Harm | None:
        return flip(worker.job, self.target, self.shard, f"{self.seed} {worker.name}")

    def refusals(self) -> Iterator[Refusal]:
        if self.shard is not None and self.target is not Target.COPY:
            yield "shard", "goes with target = 'copy'"
        yield from super().refusals()

    def refusals_for(self, job: Limits) -> Iterator[Refusal]:
        """Yield the invalid keys with their remedies, also if the job has no snapshots."""
        yield from super().refusals_for(job)
        if self.target is Target.COPY and not (job.copies and job.workers > 1):
            yield "target", "nobody holds snapshots: see snapshot.copies"

    def refusals_for_engine(self, model_name: str) -> Iterator[Refusal]:
        yield from super().refusals_for_engine(model_name)
        if model_name in (DEEPSPEED_MODEL_NAME, LOOP_MODEL_NAME):
            yield "what", "nobody would notice: only a pipeline is checked for flipped bits"


class Slowdown(Fault):
    """Forward and backward passes of the worker take `factor` times as long, from `step` to `until`."""

    what: Literal["slow"] = "slow"
    factor: float = Field(default=2.0, gt=1, le=1000)
    """How many times as long the passes take."""

    @classmethod
    def in_steps(cls, job: Member, faults: Sequence[Self]) -> None:
        """Slow the worker's passes down by the largest factor of these faults; without any, end the slowdown."""
        factor = max((fault.factor for fault in faults), default=1.0)
        job.set_slowdown(None if factor == 1 else lambda seconds: time.sleep((factor - 1) * seconds))


class Operations(StrEnum):
    PRODUCTS = "products"
    OPTIMIZER = "optimizer"


class Wrong(Fault):
    """Silent data corruption: the worker's processor computes wrong results, from `step` to `until`."""

    what: Literal["wrong"] = "wrong"
    operations: Operations = Operations.PRODUCTS
    """Operations that go wrong: `products` (of matrices) or `optimizer` (the new weights of a step)."""
    values: float = Field(default=0.01, gt=0, le=0.2)
    """Share of the results that are an eighth too large; their last bits decide which, so the same ones each time."""
    rate: float = Field(default=1.0, gt=0, le=1)
    """Share of the operations that have this fault, at random."""

    @classmethod
    def in_steps(cls, job: Member, faults: Sequence[Self]) -> None:
        set_faults(job.device, faults)


class Outage(Fault):
    """Base of faults that are undone after a while, or at the end of the job."""

    for_s: float | None = Field(default=None, gt=0)
    """Seconds that the fault lasts; to the end of the job if not set."""

    @property
    def lasts_s(self) -> float:
        return self.for_s or inf


class Hog(Outage):
    """Other processes compute on the cores of the worker."""

    what: Literal["hog"] = "hog"
    processes: int | None = Field(default=None, ge=1, le=1024)
    """How many processes compute; one per core of the worker if not set."""

    def from_outside(self, run_folder: Path, victims: Sequence[Process]) -> Undo:
        """Start busy processes on the cores of each victim, and return the function that kills them."""
        # `timeit` is the busy loop; `start` makes it end with this process.
        command = [sys.executable, "-m", "elaswave.launch.start", "timeit", f"-n{ENDLESS}", "pass"]
        environment = {**os.environ, PARENT_PID: str(os.getpid())}
        started = []
        for victim in victims:
            with suppress(ProcessLookupError):
                cores = os.sched_getaffinity(victim.pid)
                for _ in range(self.processes or len(cores)):
                    started.append(subprocess.Popen(command, env=environment))
                    os.sched_setaffinity(started[-1].pid, cores)

        def end() -> None:
            for process in started:
                process.kill()
                process.wait()

        return end


ENDLESS = 1 << 60  # repetitions with which Python's `timeit` keeps a core busy until it is killed


class Hold(Fault):
    """The worker waits at `phase`, as in a deadlock. Others can join, leave or fail meanwhile."""

    what: Literal["hold"] = "hold"
    for_s: float | None = Field(default=None, gt=0)
    """Seconds that the worker waits; a minute if not set. The wait ends early when somebody releases the worker."""

    def in_worker(self, worker: Worker) -> Harm:
        """Return the action that blocks the worker until somebody releases it, or `for_s` has passed."""

        def wait() -> None:
            deadline = Deadline(self.for_s or HOLD_S)
            while not worker.released() and not deadline.passed():
                time.sleep(HOLD_POLL_S)

        return Harm(do=wait)


HOLD_S = 60.0
HOLD_POLL_S = 0.01


class Reset(Fault):
    """Connections of the worker to others are reset, though both ends live."""

    what: Literal["reset"] = "reset"
    default_phase: ClassVar[StepPart] = StepPart.FORWARD
    peer: int | None = Field(default=None, ge=0)
    """Rank at the other end of the connection; all ranks if not set."""

    def in_worker(self, worker: Worker) -> Harm:
        """Return the action that resets the worker's connection to the rank `peer`, or to all other members."""
        job = worker.job

        def reset() -> None:
            """Reset the worker's sockets to the chosen members of the job."""
            if job.view is None:
                return
            for member in job.view.members:
                link = job.communicator.links.get(member.worker_id)
                if link is not None and self.peer in (None, member.rank):
                    _reset(link.sock)

        return Harm(do=reset)

    def refusals_for(self, job: Limits) -> Iterator[Refusal]:
        yield from super().refusals_for(job)
        yield from index_refusals("peer", self.peer, job.workers, "workers")


def _reset(connection: socket.socket) -> None:
    """End a connection at once, with all data in flight; the descriptor stays valid.

    Connecting a TCP socket to AF_UNSPEC sends a RST to the other end, see connect(2). Unix sockets cannot be reset:
    both ends see the end of the stream.
    """
    if connection.family == socket.AF_UNIX:
        connection.shutdown(socket.SHUT_RDWR)
        return
    nowhere = ctypes.create_string_buffer(28)  # struct sockaddr of family AF_UNSPEC, which is 0
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.connect(connection.fileno(), nowhere, len(nowhere)):
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))


class ClockJump(Fault):
    """The wall clock of the worker is set. Its events keep the true time, so that the report can measure the job."""

    what: Literal["clock"] = "clock"
    default_phase: ClassVar[StepPart] = StepPart.FORWARD
    jump_s: float = 3600.0
    """Seconds ahead of the true time; negative: behind."""

    def in_worker(self, worker: Worker) -> Harm:
        return Harm(do=lambda: SYSTEM.set_ahead(self.jump_s))


# -- what happens to the whole job --------------------------------------------------------------------------------


class Cut(Outage):
    """The network between hosts is cut. Needs virtual hosts: option `--hosts` of `elaswave launch`."""

    what: Literal["cut"] = "cut"
    has_victims: ClassVar[bool] = False
    sides: tuple[tuple[int, ...], ...] = ()
    """Groups of hosts that still reach each other, such as [[0], [1, 2]]. A host in no group reaches all."""
    one_way: bool = False
    """Lose only what the first group sends to the others."""

    def from_outside(self, run_folder: Path, victims: Sequence[Process]) -> Undo:
        """Cut the network between the `sides` at the virtual hosts' router, and return the function that heals it."""
        router = find_router(run_folder)
        if router is None:
            raise LaunchError("the hosts of this job share a network that cannot be cut; launch it with --hosts")
        router.cut(self.sides, one_way=self.one_way)

        def heal() -> None:
            with suppress(LaunchError):  # the hosts may have ended with their job
                router.heal(self.sides, one_way=self.one_way)

        return heal

    def refusals(self) -> Iterator[Refusal]:
        """Yield the invalid keys with their remedies, also if `sides` aren't two or more disjoint groups of hosts."""
        yield from super().refusals()
        hosts = [host for side in self.sides for host in side]
        if len(self.sides) < 2 or not all(self.sides) or len(set(hosts)) != len(hosts):
            yield "sides", "name at least two sides with different hosts, such as [[0], [1, 2]]"

    def refusals_for(self, job: Limits) -> Iterator[Refusal]:
        """Yield the invalid keys with their remedies, also if the job lacks the virtual hosts to be partitioned."""
        yield from super().refusals_for(job)
        if job.hosts < 2:
            yield "what", "needs hosts with a network of their own: launch with --hosts 2 or more"
        yield from index_refusals(
            "sides", max((host for side in self.sides for host in side), default=0), job.hosts, "hosts"
        )


class Fill(Outage):
    """The disk of the run folder is full."""

    what: Literal["fill"] = "fill"
    has_victims: ClassVar[bool] = False

    def from_outside(self, run_folder: Path, victims: Sequence[Process]) -> Undo:
        """Fill the run folder's disk with one large file, and return the function that deletes it."""
        path = run_folder / "ballast"
        with path.open("wb", buffering=0) as file, suppress(OSError):
            size = BLOCK_BYTES
            while size:
                try:
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), size)
                except OSError:
                    size //= 2
        return lambda: path.unlink(missing_ok=True)

    def refusals_for(self, job: Limits) -> Iterator[Refusal]:
        """Yield the invalid keys with their remedies, also if the disk is too large to fill: others may need it."""
        yield from super().refusals_for(job)
        if job.free_bytes > FILL_MAX_BYTES:
            free_mib, limit_mib = (size >> 20 for size in (job.free_bytes, FILL_MAX_BYTES))
            problem = f"{free_mib} MiB are free on the disk of the run folder, which others may need; "
            yield (
                "what",
                f"{problem}use one with at most {limit_mib} MiB, such as: mount -t tmpfs -o size=128m tmpfs runs",
            )


BLOCK_BYTES = 1 << 20
FILL_MAX_BYTES = 512 << 20  # a disk with more free space is not filled: others need it, and it takes long
