"""Lists what a worker is about to read of the data, for `data.read_ahead`."""

from collections.abc import Iterator, Sequence
from typing import Any

from elaswave.core.member import Member
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.data.microbatch import SampleIds
from elaswave.engines.pipeline.data.read_ahead import Read
from elaswave.engines.pipeline.execution.executor import Operation
from elaswave.engines.pipeline.planner.plan import Plan, Segment


def coming_reads(
    member: Member, batches: MicroBatches, num_layers: int, plan: Plan, operations: Sequence[Operation]
) -> Iterator[tuple[Read[Any], SampleIds]]:
    """Yield the data reads to prefetch: of this step's forward `operations`, then of the next step in this plan."""

    def needs_batch(segment: Operation | Segment) -> bool:
        return segment.start == 0 or segment.stop == num_layers

    yield from batches.reads(
        member.step + 1, [(op.micro_batch, needs_batch(op)) for op in operations if op.kind == "F"]
    )
    step = member.step + 2
    if step <= member.last_step and step not in member.config.training.iterations_to_skip:
        index = member.index
        tasks = plan.tasks_at(plan.rank_in_group(index), plan.first_tasks(batches.sample_schedule.micro_batches(step)))
        segments = [(task.micro_batch, x) for task in tasks for x in task.segments if x.member == index]
        yield from batches.reads(step, [(micro_batch, needs_batch(x)) for micro_batch, x in segments])
