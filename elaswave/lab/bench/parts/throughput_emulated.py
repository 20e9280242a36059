"""Runs plans on the real pipeline, with real processes, layers and messages, but with modelled time.

Each message carries its sender's time. A worker's time is that of its last message or of its own last operation,
whichever is later, and grows by what the operation costs in the planner's model. It passes at once, or at real pace:
then workers sleep until they would have computed.
"""

import time
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import torch

from elaswave.communicator.group import Group
from elaswave.communicator.inbox import PendingMessage
from elaswave.config import Config, Schedule, Transport
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.build import Parts, build_parts
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.execution.executor import Executor, Operation
from elaswave.engines.pipeline.phases.open_step import LocalSchedule
from elaswave.engines.pipeline.planner.plan import Plan
from elaswave.engines.pipeline.planner.scheduler import POLICIES, Policy
from elaswave.errors import ConfigError
from elaswave.lab.bench.harness.forked import ForkedRank, run_ranks
from elaswave.lab.bench.parts.communicator_rebuild import world
from elaswave.lab.bench.workloads.fixed_time_layers import Blocks, Vectors
from elaswave.lab.simulator.pipeline import Grid, Overheads, step_time
from elaswave.run.events import StepPart

WIDTH = 16
SEQUENCE = 4
"""Width and sequence length of the smallest complete layers: what is computed doesn't matter here, only who computes
it."""
STAMP_BYTES = 8
TIMEOUT_S = 300.0
REPEATS = 3  # steps in a row, so that those which overlap do
AWAKE_S = 0.0015
"""Seconds before the end of a wait at which a worker stops sleeping: about what a busy machine is late to wake up."""
OVERSHOOT_MOST = 1.05
"""The largest factor by which the worst worker's operations may overrun in a step, if the measurement is to count."""
OVERSHOOT_GOOD = 1.015  # a try with no more is not made again; of several, the one with the least counts
TRIES = 3
SHARE_TAG = 1
Job = tuple[Policy, Config, Plan]


@dataclass(frozen=True, slots=True, kw_only=True)
class Emulated:
    """One policy's step; times are in units of the layers' costs."""

    measured: float
    simulated: float
    losses: Mapping[int, float]
    overshoot: float = 1.0  # time that operations took over that they should have taken; of the worst worker

    @property
    def accepted(self) -> bool:
        """Whether the machine has kept the modelled pace closely enough for this measurement to count."""
        return self.overshoot <= OVERSHOOT_MOST

    @property
    def deviation(self) -> float:
        return abs(self.measured / self.simulated - 1.0)


def emulate(
    grid: Grid, lost: Sequence[int], schedule: Schedule, machine: Overheads, *, unit_s: float = 0.0
) -> dict[str, Emulated]:
    """Run each policy's plan with a real process for every survivor; return its step time beside the simulated one.

    Policies that cannot go on after the failure are left out.

    Args:
        grid: the job before the ranks `lost` fail, with layers of equal cost.
        schedule: the pipeline schedule for policies that have none of their own.
        machine: the modelled times of messages and updates.
        unit_s: the seconds that a layer's forward takes; with 0, time passes at once.
    """
    profile = replace(_parts(grid, grid.config(schedule)).layers.profile(), costs=(1.0,) * grid.layers)
    jobs: dict[str, Job] = {}
    for name, policy in POLICIES.items():
        config = policy.config(grid.config(schedule))
        with suppress(ConfigError):
            jobs[name] = policy, config, policy.make_plan(config, None, grid.view(lost, epoch=2), profile)

    def run_rank(process: ForkedRank) -> dict[str, Any]:
        torch.set_num_threads(1)
        mesh = world(process, Transport.SHM)
        group = mesh.group("world")
        results = {name: _run_plan(process, group, grid, profile, machine, job, unit_s) for name, job in jobs.items()}
        process.barrier()  # others may still read from this one
        mesh.close()
        return results

    survivors = max((len(plan.worker_ids) for _, _, plan in jobs.values()), default=0)
    ranks = run_ranks(survivors, run_rank, TIMEOUT_S)
    by_policy = {}
    for name, (policy, config, plan) in jobs.items():
        losses = {number: loss for rank in ranks for number, loss in rank[name]["losses"].items()}
        tries = zip(*(rank[name]["tries"] for rank in ranks), strict=True)
        # Take the try whose worst worker has overrun least. Each row is (step time, overshoot), and all have the same
        # time.
        overshoot, measured = min((max(overshoot for _, overshoot in rows), rows[0][0]) for rows in tries)
        simulated = step_time(plan, profile, config.parallelism, machine, staggered=policy.staggered)
        by_policy[name] = Emulated(measured=measured, simulated=simulated, losses=losses, overshoot=overshoot)
    return by_policy


def _parts(grid: Grid, config: Config) -> Parts:
    return build_parts(config, Blocks(grid.layers, WIDTH, 0.0), MicroBatches(config, Vectors(SEQUENCE, WIDTH)))


def _run_plan(
    process: ForkedRank, real_group: Group, grid: Grid, profile: Profile, machine: Overheads, job: Job, unit_s: float
) -> dict[str, Any]:
    """Run a plan's steps on this member, and return its losses and the timing of each try.

    A try has the time of a step of all members, and this member's overshoot: the time that its operations took,
    divided by their modelled time. On a wall clock (`unit_s` above 0), a try with too much overshoot is repeated.
    `real_group` is the group that carries the messages.
    """
    policy, config, plan = job
    parts = _parts(grid, config)
    own_buckets = [bucket for bucket in plan.buckets if process.rank in bucket.members]
    parts.held.hold(plan.layers[process.rank], [bucket.units for bucket in own_buckets], 0)
    for unit in parts.weights.buckets.units:
        parts.weights.put(unit, parts.layers.initial_values(unit), 0)
    parts.held.bind()
    operations = LocalSchedule(plan, plan.tasks, process.rank, config.parallelism, profile.costs).operations
    gradient_peers = {other for bucket in own_buckets for other in bucket.members}
    losses: dict[int, float] = {}
    tries: list[tuple[float, float]] = []
    for pace_s in (0.0, *[unit_s] * TRIES) if unit_s else (0.0,):  # an unpaced first pass opens the connections
        group = TimedGroup(real_group, operations, machine.message, profile.costs, pace_s, process.barrier())
        ends = list[float]()
        for step in range(1, (REPEATS if policy.staggered else 1) + 1):
            if ends:
                group.advance_to(group.all_reduce_max(ends[-1], gradient_peers, process.rank) + machine.update)
            Executor(parts.stage, group, step, group.span, lambda: None).run(operations)  # type: ignore[arg-type]
            losses = losses or dict(parts.gradients.losses)
            ends.append(group.clock())
        step_ends = [0.0, *(max(row) + machine.update for row in zip(*process.all_gather(ends), strict=True))]
        overshoot = group.actual / group.planned if group.planned else 1.0
        if pace_s == unit_s:
            tries.append((step_ends[-1] - step_ends[-2], overshoot))
            if max(process.all_gather(overshoot)) <= OVERSHOOT_GOOD:
                break
    return {"tries": tries, "losses": losses}


class TimedGroup:
    """A group whose messages carry their sender's time, and whose operations take as long as they cost.

    One unit of the costs takes `unit_s` of the wall clock; 0: nobody waits. Time 0 is at `zero_s`, monotonic seconds.
    """

    def __init__(
        self,
        group: Group,
        operations: Sequence[Operation],
        message: float,
        costs: Sequence[float],
        unit_s: float,
        zero_s: float,
    ) -> None:
        """Wrap a real group for this member's `operations`. `message` is a message's delay, in units of `costs`."""
        self.planned = self.actual = self._now = 0.0
        self._group = group
        self._message = message
        self._unit_s = unit_s
        self._zero_s = zero_s
        self._cumulative_costs = list(accumulate(costs, initial=0.0))  # the cumulative cost up to each layer
        self._stops = {(op.micro_batch, op.start): op.stop for op in operations}  # the end layer of each

    @contextmanager
    def span(self, part: StepPart, *, micro_batch: int, layer: int, **rest: int) -> Generator[None]:
        """Make the operation in this context last as long as its layers cost, and count its planned and real time."""
        begin = self.clock()
        cost = self._cumulative_costs[self._stops[micro_batch, layer]] - self._cumulative_costs[layer]
        yield
        self.advance_to(begin + cost)
        self.planned += cost
        self.actual += self.clock() - begin

    def clock(self) -> float:
        """Return this member's time in units of the costs: by the wall clock, or virtual if `unit_s` is 0."""
        return (time.monotonic() - self._zero_s) / self._unit_s if self._unit_s else self._now

    def advance_to(self, instant: float) -> None:
        """Advance the clock to `instant`, unless it is later already.

        At real pace, sleep until shortly before that instant, and busy-wait for the rest.
        """
        self._now = max(self._now, instant)
        if self._unit_s and (left_s := (instant - self.clock()) * self._unit_s - AWAKE_S) > 0:
            time.sleep(left_s)
        while self.clock() < instant:
            continue

    def all_reduce_max(self, value: float, members: Iterable[int], own_rank: int) -> float:
        """Return the largest `value` among these members, who must all call this with each other."""
        others = sorted(set(members) - {own_rank})
        sent = torch.tensor([value], dtype=torch.float64)
        buffer = torch.empty(len(others), 1, dtype=torch.float64)
        handles = [self._group.irecv(row, other, SHARE_TAG) for row, other in zip(buffer, others, strict=True)]
        handles += [self._group.isend(sent, other, SHARE_TAG) for other in others]
        self._group.wait(handles)
        return max([value, *buffer.flatten().tolist()])

    def isend(self, tensor: torch.Tensor, dst: int, tag: int = 0) -> PendingMessage:
        """Begin to send a tensor, with this member's time appended for the receiver's clock."""
        stamp = torch.tensor([self.clock()], dtype=torch.float64).view(torch.uint8)
        return self._group.isend(torch.cat([tensor.reshape(-1).view(torch.uint8), stamp]), dst, tag)

    def irecv(self, tensor: torch.Tensor, src: int, tag: int = 0) -> PendingMessage:
        """Begin to receive a tensor and its sender's time. The tensor is filled only in `wait`."""
        buffer = torch.empty(tensor.nbytes + STAMP_BYTES, dtype=torch.uint8)
        return _TimestampedReceive(tensor, buffer, self._group.irecv(buffer, src, tag))

    def wait(self, handles: PendingMessage | Sequence[PendingMessage]) -> None:
        """Wait for messages as `Group.wait` does, and advance the clock to each received message's arrival."""
        for handle in [handles] if isinstance(handles, PendingMessage) else handles:
            if isinstance(handle, _TimestampedReceive):
                self._group.wait(handle.inner)
                sent = handle.buffer[-STAMP_BYTES:].clone().view(torch.float64).item()
                handle.tensor.reshape(-1).view(torch.uint8).copy_(handle.buffer[:-STAMP_BYTES])
                self.advance_to(sent + self._message)
            else:
                self._group.wait(handle)


class _TimestampedReceive(PendingMessage):
    """A pending receive of a message that carries its sender's time.

    It counts as done, so that no work is moved into the time of waiting for it.
    """

    __slots__ = ("buffer", "inner", "tensor")

    def __init__(self, tensor: torch.Tensor, buffer: torch.Tensor, inner: PendingMessage) -> None:
        """Wrap the pending receive `inner`, which fills `buffer` with the bytes of `tensor` and the sender's time."""
        super().__init__(inner.peer)
        self.tensor = tensor
        self.buffer = buffer
        self.inner = inner
        self.done = True  # so that the pipeline moves no other work into the wait for this message
