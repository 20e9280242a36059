"""After a fault, gradients that some member still has are kept; all others are computed again."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress

from elaswave.base.ranges import Range
from elaswave.engines.layers.pipeline.executor import Passes, all_passes, repeated_costs
from elaswave.engines.layers.planner.dataflow import retask
from elaswave.engines.layers.planner.plan import PASSES, Plan, Task
from elaswave.errors import CorruptState
from elaswave.state.numerics.scales import FIRST, Scales


@dataclass(frozen=True, slots=True, kw_only=True)
class ComputedWork:
    """What one member has computed of the step after its last committed one.

    Attributes:
        spans: by micro-batch, the ranges of layers whose gradients are in its sums.
        spent: what it, and lost members, have computed of the step, kept or lost.
    """

    step: int
    spans: Mapping[int, tuple[Range, ...]]
    spent: Passes
    scales: Scales = FIRST


@dataclass(frozen=True, slots=True, kw_only=True)
class Salvage:
    """What is left to do of the step after the restored version.

    Attributes:
        forget: discard this worker's gradient sums: they belong to a step that is rolled back or over.
        recomputed_share: work that is repeated, as a share of a step's work. All tasks of lost members count as
            repeated, as their progress is unknown.
    """

    tasks: tuple[Task, ...]
    forget: bool
    recomputed: int
    recomputed_share: float
    spent: Passes
    scales: Scales = FIRST


def salvage(
    plan: Plan,
    member: int,
    reports: Sequence[ComputedWork],
    version: int,
    *,
    costs: Sequence[float],
    speeds: Sequence[float] | None,
    spoiled: bool,
    scales: Scales = FIRST,
) -> Salvage:
    """Distribute the part of the step for which no survivor has gradient sums.

    `spoiled`: it was computed with damaged weights, so nothing of it is kept. `scales` are those of the restored
    version. A member may have newer ones, if the step was about to be computed again with them; only sums in the newest
    scales are kept.
    """
    num_layers = len(costs)
    kept: dict[int, set[int]] = {task.micro_batch: set() for task in plan.tasks}
    reported_scales = [done.scales for done in reports if done.step == version and not spoiled]
    scales = max([scales, *reported_scales], key=lambda candidate: candidate.changes)
    is_kept = [done.step == version and not spoiled and done.scales == scales for done in reports]
    for done in compress(reports, is_kept):
        for micro_batch, spans in done.spans.items():
            layers = set(chain.from_iterable(range(start, stop) for start, stop in spans))
            if kept[micro_batch] & layers:
                raise CorruptState(f"layers {sorted(kept[micro_batch] & layers)} of {micro_batch} are held twice")
            kept[micro_batch] |= layers
    whole = set(range(num_layers))
    missing = {micro_batch: whole - layers for micro_batch, layers in kept.items() if layers != whole}
    tasks = retask(plan, missing, costs, speeds) if any(kept.values()) else plan.tasks
    spent = Passes().union(*(done.spent for done in reports if done.step == version))
    ahead = Passes().union(*(done.spent for done in reports if done.step > version))
    lost_ahead = 0.0
    if any(done.step > version for done in reports):
        spent = all_passes(kept, num_layers)  # a whole step is rolled back, and the work on the next one is lost
        lost_ahead = sum(repeated_costs(plan.tasks, ahead, costs).values())
    repeated = repeated_costs(tasks, spent, costs)
    return Salvage(
        tasks=tasks,
        forget=not is_kept[member] or not any(reports[member].spans.values()),
        recomputed=sum(task.legs[0].member == member for task in tasks if task.micro_batch in repeated),
        recomputed_share=(lost_ahead + sum(repeated.values())) / (PASSES * sum(costs) * len(plan.tasks)),
        spent=spent,
        scales=scales,
    )
