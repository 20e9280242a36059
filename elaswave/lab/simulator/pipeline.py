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
    total = list(accumulate(profile.costs, initial=0.0))
    begins = [0.0] * len(plan.worker_ids)
    last = [0.0]
    # Staggered steps overlap, so three are run, and the last one counts.
    for _ in range(3 if staggered else 1):
        ends = _ends(plan, timetable.ops, total, machine.message, begins)
        last.append(max(ends) + machine.update)
        begins = [end + machine.update for end in (after_sharing(plan, ends) if staggered else [max(ends)] * len(ends))]
    return last[-1] - last[-2]


def throughput(plan: Plan, config: Config, profile: Profile, *, staggered: bool = False) -> float:
    """Return the plan's samples per unit of the profile's costs. Messages and updates take no time."""
    return config.training.train_batch_size / step_time(plan, profile, config.parallelism, staggered=staggered)


def _ends(plan: Plan, ops: Ops, total: Sequence[float], message: float, begins: Sequence[float]) -> list[float]:
    """Return the time at which each member ends its operations, if the members start at the times `begins`.

    An operation waits for its input from the neighbouring stage, which arrives `message` after it was computed. `total`
    has the cumulative costs of the layers, from 0.
    """
    legs = {task.micro_batch: len(task.segments) for task in plan.tasks}
    done: dict[tuple[str, int, int], float] = {}  # by kind, micro-batch and leg
    waiting: dict[tuple[str, int, int], int] = {}
    now = list(begins)
    next_op = [0] * len(begins)
    awake = list(range(len(begins)))
    while awake:
        member = awake.pop()
        while next_op[member] < len(ops[member]):
            op = ops[member][next_op[member]]
            # "F" is a forward pass, and "W" a weight gradient, which needs no message; a leg is one stage's part.
            before = op.segment - 1 if op.kind == "F" else op.segment + 1
            if op.kind != "W" and 0 <= before < legs[op.micro_batch]:
                needs = (op.kind, op.micro_batch, before)
                if needs not in done:
                    waiting[needs] = member
                    break
                now[member] = max(now[member], done[needs] + message)
            now[member] += total[op.stop] - total[op.start]
            gives = (op.kind, op.micro_batch, op.segment)
            done[gives] = now[member]
            if gives in waiting:
                awake.append(waiting.pop(gives))
            next_op[member] += 1
    assert all(position == len(own_ops) for position, own_ops in zip(next_op, ops, strict=True)), "all members wait"
    return now


def after_sharing(plan: Plan, ends: Sequence[float]) -> list[float]:
    """Return for each member the time at which it and all members that share a gradient with it have ended."""
    together = list(ends)
    for bucket in plan.buckets:
        latest = max((ends[member] for member in bucket.members), default=0.0)
        for member in bucket.members:
            together[member] = max(together[member], latest)
    return together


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
        gone = set(lost)
        members = [
            ViewMember(rank=rank, worker_id=f"w{rank}", node_id=f"n{rank}", host_id=f"n{rank}", pid=1)
            for rank in range(self.ranks)
            if rank not in gone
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
    gone = set(lost)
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
            plan = policy.make_plan(config, grid.view(), grid.view(gone, epoch=2), profile)
        except ConfigError:
            outcomes[name] = PolicyOutcome(throughput=0.0, of_healthy=0.0, of_bound=0.0)
            continue
        rate = throughput(plan, config, profile, staggered=policy.staggered)
        share = rate / healthy[key]
        bound = (grid.ranks - len(gone)) / grid.ranks
        outcomes[name] = PolicyOutcome(throughput=rate, of_healthy=share, of_bound=share / bound)
    return outcomes
