"""The step after the last committed one: this worker's passes in order, and how far it has come."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial

from elaswave.base.clock import Clock
from elaswave.config import Parallelism
from elaswave.engines.pipeline.execution.executor import Operation, Passes, operations, passes_of
from elaswave.engines.pipeline.execution.meters import Meters
from elaswave.engines.pipeline.planner.plan import EMPTY_PLAN, Plan, Task, micro_batches
from elaswave.engines.pipeline.planner.timetable import Transfer, plan_timetable, transfer_order
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.state.numerics.scales import FIRST, Scales


class LocalSchedule:
    """One worker's forward and backward passes in order, and the order of the messages in its pipeline."""

    def __init__(
        self, plan: Plan, tasks: tuple[Task, ...], member: int, parallelism: Parallelism, costs: Sequence[float]
    ) -> None:
        """Order the passes of `tasks` (micro-batches) for `member`; `costs` has each layer's relative time."""
        self._tasks = tasks
        self._costs = costs
        self._speeds = plan.speeds
        self._timetable = None
        self._group_rank = plan.rank_in_group(member)
        self._micro_batch_in = partial(plan.degrees.micro_batch_at, self._group_rank)
        self.operations: tuple[Operation, ...] = ()
        if tasks:
            first = member - self._group_rank  # all of a group follow its timetable, or their exchanges would cross
            self._timetable = plan_timetable(
                plan, tasks, costs, parallelism.schedule, parallelism.virtual_stages, first, is_cautious=True
            )
            order = [replace(op, micro_batch=self._micro_batch_in(op.micro_batch)) for op in self._timetable.ops[first]]
            self.operations = operations(plan.tasks_at(self._group_rank, tasks), order)

    @cached_property
    def transfers(self) -> tuple[Transfer, ...]:
        """The messages between stages, in the order in which all members post them."""
        if self._timetable is None:
            return ()
        return tuple(
            replace(
                transfer,
                sender=transfer.sender + self._group_rank,
                receiver=transfer.receiver + self._group_rank,
                micro_batch=self._micro_batch_in(transfer.micro_batch),
            )
            for transfer in transfer_order(self._timetable, self._tasks, self._costs, self._speeds)
        )


class OpenStep:
    """Progress of the step after the last committed one.

    Attributes:
        micro_batches: ids of the micro-batches of which this worker computes some part now: its share of the step, or
            of what is left.
        has_work_for_all: each member with layers computes some part now.
        computed_passes: the passes of the step that are known to have been computed, whether kept or lost.
        is_resumed: this worker keeps its gradient sums of an earlier attempt.
        sends_through_host: activations of the last attempt went from device to device over the built-in transport.
        scales: the scales of the gradient sums. They are those of the last committed step, unless the step is computed
            again because some gradient did not fit.
    """

    def __init__(self, clock: Clock, meters: Meters, gradients: StageGradients) -> None:
        self._clock = clock
        self._meters = meters
        self._gradients = gradients
        self._plan = EMPTY_PLAN
        self._tasks = tuple[Task, ...]()
        self._began_s = 0.0
        self.busy_s = 0.0
        self.local_schedule = LocalSchedule(EMPTY_PLAN, (), 0, Parallelism(), ())
        self.sends_through_host = False
        self.computed_passes = Passes()
        self.is_computing = False
        self.is_resumed = False
        self.scales: Scales = FIRST
        self.micro_batches: tuple[int, ...] = ()
        self.has_work_for_all = False

    def set_tasks(
        self, plan: Plan, tasks: tuple[Task, ...], member: int, parallelism: Parallelism, costs: Sequence[float]
    ) -> None:
        """Set the micro-batches that the next attempt computes, and order this member's operations for them."""
        if plan is not self._plan or tasks != self._tasks:
            self._plan = plan
            self._tasks = tasks
            own_tasks = plan.tasks_at(plan.rank_in_group(member), tasks)
            by_member = micro_batches(own_tasks, len(plan.worker_ids))
            self.micro_batches = by_member[member]
            self.has_work_for_all = sum(map(bool, by_member)) * plan.degrees.group_size == plan.num_computing
            self.local_schedule = LocalSchedule(plan, tasks, member, parallelism, costs)

    def is_whole(self, num_micro_batches: int) -> bool:
        """Return whether the attempt computes all of a step with so many micro-batches, and not only what is left."""
        return self._tasks == self._plan.first_tasks(num_micro_batches)

    def begin(self) -> None:
        """Begin an attempt: start timing it, and clear the gradient sums unless it continues an earlier attempt."""
        self._began_s = self._clock.monotonic()
        self.busy_s = 0.0
        self.is_computing = True
        self._meters.timer.begin(is_whole_step=not self.is_resumed)
        if not self.is_resumed:
            self._gradients.begin()

    def age_s(self) -> float:
        return self._clock.monotonic() - self._began_s

    def interrupt(self, alive: Sequence[str]) -> None:
        """Count the passes of workers that are not `alive` as computed but lost, if the step was being computed.

        The recovery reports from these passes how much work is repeated.
        """
        if self.is_computing:
            gone = {member for member, worker_id in enumerate(self._plan.worker_ids) if worker_id not in alive}
            self.computed_passes |= passes_of(
                self._tasks, {member - self._plan.rank_in_group(member) for member in gone}
            )

    def resume(self, computed_passes: Passes, *, keeps_sums: bool) -> None:
        """Prepare for another attempt at the step, which continues with the gradient sums so far if `keeps_sums`."""
        self.is_computing = False
        self.is_resumed = keeps_sums
        self.computed_passes = computed_passes

    def close(self) -> None:
        """Forget all progress, so that the next attempt computes a whole step."""
        self.resume(Passes(), keeps_sums=False)
