"""How long the steps of a plan take: the workers' own lists of operations, run in their order under a virtual clock.

Times are in units of the profile's costs: a layer's forward takes its cost, and so does each half of its backward.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

from elaswave.base.topology import View, ViewMember
from elaswave.config import Config, Parallelism, Schedule, from_mapping
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.planner.plan import Plan
from elaswave.engines.pipeline.planner.scheduler import POLICIES, Policy
from elaswave.engines.pipeline.planner.timetable import Op, plan_timetable
from elaswave.errors import ConfigError

Ops = Sequence[Sequence[Op]]  # per member its operations in order


@dataclass(frozen=True, slots=True, kw_only=True)
class Overheads:
    """The times that a cluster needs besides computing, in units of the profile's costs."""

    message: float = 0.0  # from the end of an operation until what it gives is at another worker
    update: float = 0.0  # from the last gradient to the new weights: reduction, optimizer, gathering


def step_time(
    plan: Plan, profile: Profile, parallelism: Parallelism, machine: Overheads = Overheads(), *, staggered: bool = False
) -> float:
    """Return the steady-state time of a step of the plan, under a virtual clock.

    `staggered`: members wait only for those with whom they share gradients before they begin the next step.
    """
    timetable = plan_timetable(plan, plan.tasks, profile.costs, parallelism.schedule, parallelism.virtual_stages)
    cumulative_costs = list(accumulate(profile.costs, initial=0.0))
    begins = [0.0] * len(plan.worker_ids)
    step_ends = [0.0]
    # Staggered steps overlap, so three are run, and the last one counts.
    for _ in range(3 if staggered else 1):
        ends = _end_times(plan, timetable.ops, cumulative_costs, machine.message, begins)
        step_ends.append(max(ends) + machine.update)
        begins = [
            end + machine.update for end in (ends_after_reduction(plan, ends) if staggered else [max(ends)] * len(ends))
        ]
    return step_ends[-1] - step_ends[-2]


def throughput(plan: Plan, config: Config, profile: Profile, *, staggered: bool = False) -> float:
    """Return the plan's samples per unit of the profile's costs. Messages and updates take no time."""
    return config.training.train_batch_size / step_time(plan, profile, config.parallelism, staggered=staggered)


def _end_times(
    plan: Plan, ops: Ops, cumulative_costs: Sequence[float], message: float, begins: Sequence[float]
) -> list[float]:
    """Simulate a pipeline schedule, and return when each worker ends its operations if it starts at `begins`.

    An operation waits for its input from the neighbouring stage, which arrives `message` after it was computed.
    `cumulative_costs` has the cumulative costs of the layers, from 0.
    """
    num_stages = {task.micro_batch: len(task.segments) for task in plan.tasks}
    done: dict[tuple[str, int, int], float] = {}  # by kind, micro-batch and leg
    waiting: dict[tuple[str, int, int], int] = {}
    now = list(begins)
    next_op = [0] * len(begins)
    runnable = list(range(len(begins)))
    while runnable:
        member = runnable.pop()
        while next_op[member] < len(ops[member]):
            op = ops[member][next_op[member]]
            # "F" is a forward pass, and "W" a weight gradient, which needs no message; a leg is one stage's part.
            source_stage = op.segment - 1 if op.kind == "F" else op.segment + 1
            if op.kind != "W" and 0 <= source_stage < num_stages[op.micro_batch]:
                dependency = (op.kind, op.micro_batch, source_stage)
                if dependency not in done:
                    waiting[dependency] = member
                    break
                now[member] = max(now[member], done[dependency] + message)
            now[member] += cumulative_costs[op.stop] - cumulative_costs[op.start]
            output = (op.kind, op.micro_batch, op.segment)
            done[output] = now[member]
            if output in waiting:
                runnable.append(waiting.pop(output))
            next_op[member] += 1
    assert all(position == len(own_ops) for position, own_ops in zip(next_op, ops, strict=True)), "all members wait"
    return now


def ends_after_reduction(plan: Plan, ends: Sequence[float]) -> list[float]:
    """Return for each worker the time at which it and all workers that reduce a gradient with it have ended."""
    reduced_at = list(ends)
    for bucket in plan.buckets:
        latest = max((ends[member] for member in bucket.members), default=0.0)
        for member in bucket.members:
            reduced_at[member] = max(reduced_at[member], latest)
    return reduced_at


@dataclass(frozen=True, slots=True, kw_only=True)
class Grid:
    """A full grid of equal ranks, and what it trains: layers of equal cost, and micro-batches over the whole job."""

    replicas: int
    stages: int
    layers: int
    micro_batches: int

    @property
    def ranks(self) -> int:
        return self.replicas * self.stages

    def config(self, schedule: Schedule, *, fluid: bool = True) -> Config:
        """Return the config of a job on this grid, with micro-batches of one sample."""
        training = {"train_batch_size": self.micro_batches, "micro_batch_size": 1}
        parallelism = {"stages": self.stages, "schedule": schedule, "fluid": fluid}
        return from_mapping({"training": training, "parallelism": parallelism})

    def profile(self) -> Profile:
        users = tuple((layer,) for layer in range(self.layers))
        return Profile(costs=(1.0,) * self.layers, unit_elements=(1,) * self.layers, users=users)

    def view(self, lost: Iterable[int] = (), epoch: int = 1) -> View:
        """Return a view of all ranks except the `lost` ones, each in a failure domain of its own."""
        failed = set(lost)
        members = [
            ViewMember(rank=rank, worker_id=f"w{rank}", node_id=f"n{rank}", host_id=f"n{rank}", pid=1)
            for rank in range(self.ranks)
            if rank not in failed
        ]
        return View(epoch=epoch, members=tuple(members), reason="")


PAPER = Grid(replicas=2, stages=6, layers=36, micro_batches=32)
"""The grid of the paper: 96 devices as 12 nodes of 8, which fail as a whole. A rank of this grid is a node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyOutcome:
    """The throughput of a policy after a failure."""

    throughput: float  # samples per unit of cost; 0 where it cannot go on
    of_healthy: float  # as a share of the full grid under the same schedule
    of_bound: float  # as a share of (N - k) / N of that


def compare(
    grid: Grid, lost: Iterable[int], schedule: Schedule, policies: Mapping[str, Policy] = POLICIES
) -> dict[str, PolicyOutcome]:
    """Return each policy's throughput on the grid after the ranks `lost` have failed.

    Policies that need another schedule have that, and are compared with its healthy throughput.
    """
    failed = set(lost)
    healthy: dict[tuple[Schedule, bool], float] = {}
    outcomes = {}
    for name, policy in policies.items():
        config = policy.config(grid.config(schedule))
        profile = grid.profile()
        key = (config.parallelism.schedule, policy.staggered)
        if key not in healthy:
            plan = POLICIES["elaswave"].make_plan(config, None, grid.view(), profile)
            healthy[key] = throughput(plan, config, profile, staggered=policy.staggered)
        try:
            plan = policy.make_plan(config, grid.view(), grid.view(failed, epoch=2), profile)
        except ConfigError:
            outcomes[name] = PolicyOutcome(throughput=0.0, of_healthy=0.0, of_bound=0.0)
            continue
        rate = throughput(plan, config, profile, staggered=policy.staggered)
        share = rate / healthy[key]
        bound = (grid.ranks - len(failed)) / grid.ranks
        outcomes[name] = PolicyOutcome(throughput=rate, of_healthy=share, of_bound=share / bound)
    return outcomes
