"""Finds the work that remains after a failure: gradients that a member still has are kept, all others recomputed."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress

from elaswave.base.ranges import Range
from elaswave.engines.pipeline.execution.executor import Passes, all_passes, repeated_costs
from elaswave.engines.pipeline.planner.microbatch_resharding import remaining_tasks
from elaswave.engines.pipeline.planner.plan import PASSES, Plan, Task
from elaswave.errors import CorruptState
from elaswave.state.numerics.scales import FIRST, Scales


@dataclass(frozen=True, slots=True, kw_only=True)
class ComputedWork:
    """The work that one member has done on the step after its last committed one.

    Attributes:
        gradient_spans: by micro-batch, the ranges of layers whose gradients are in the member's sums.
        computed_passes: the passes of the step that this member and failed members have computed, whether kept or lost.
    """

    step: int
    gradient_spans: Mapping[int, tuple[Range, ...]]
    computed_passes: Passes
    scales: Scales = FIRST


@dataclass(frozen=True, slots=True, kw_only=True)
class RemainingWork:
    """The work that remains of the step after the restored version.

    Attributes:
        discards_sums: this worker's gradient sums belong to a step that is rolled back or over.
        recomputed: the number of repeated micro-batches that begin on this worker.
        recomputed_share: work that is repeated, as a share of a step's work. All tasks of lost members count as
            repeated, as their progress is unknown.
    """

    tasks: tuple[Task, ...]
    discards_sums: bool
    recomputed: int
    recomputed_share: float
    computed_passes: Passes
    scales: Scales = FIRST


def find_remaining_work(
    plan: Plan,
    member: int,
    reports: Sequence[ComputedWork],
    version: int,
    *,
    costs: Sequence[float],
    speeds: Sequence[float] | None,
    had_damaged_weights: bool,
    scales: Scales = FIRST,
) -> RemainingWork:
    """Find the layers and micro-batches of an interrupted step whose gradients are lost, and assign them anew.

    Nothing is kept of a step that was computed with damaged weights, or by groups, whose members may have summed
    different passes. `scales` are those of the restored version. A member may have newer ones, if the step was about to
    be computed again with them; only sums in the newest scales are kept.
    """
    keeps_sums = not had_damaged_weights and plan.degrees.group_size == 1
    num_layers = len(costs)
    kept: dict[int, set[int]] = {task.micro_batch: set() for task in plan.tasks}  # by micro-batch, the summed layers
    reported_scales = [report.scales for report in reports if report.step == version and not had_damaged_weights]
    scales = max([scales, *reported_scales], key=lambda candidate: candidate.changes + candidate.loss_changes)
    # By member: whether its gradient sums are still valid.
    is_kept = [report.step == version and keeps_sums and report.scales == scales for report in reports]
    for report in compress(reports, is_kept):
        for micro_batch, spans in report.gradient_spans.items():
            layers = set(chain.from_iterable(range(start, stop) for start, stop in spans))
            if kept[micro_batch] & layers:
                raise CorruptState(f"layers {sorted(kept[micro_batch] & layers)} of {micro_batch} are held twice")
            kept[micro_batch] |= layers
    all_layers = set(range(num_layers))
    missing = {micro_batch: all_layers - layers for micro_batch, layers in kept.items() if layers != all_layers}
    tasks = remaining_tasks(plan, missing, costs, speeds) if any(kept.values()) else plan.tasks
    computed_passes = Passes().union(*(report.computed_passes for report in reports if report.step == version))
    next_step_passes = Passes().union(*(report.computed_passes for report in reports if report.step > version))
    lost_next_step = 0.0
    if any(report.step > version for report in reports):
        # a whole step is rolled back, and the work on the next one is lost
        computed_passes = all_passes(kept, num_layers)
        lost_next_step = sum(repeated_costs(plan.tasks, next_step_passes, costs).values())
    repeated = repeated_costs(tasks, computed_passes, costs)
    return RemainingWork(
        tasks=tasks,
        discards_sums=not is_kept[member] or not any(reports[member].gradient_spans.values()),
        recomputed=plan.degrees.round_size
        * sum(task.segments[0].member == member for task in tasks if task.micro_batch in repeated),
        recomputed_share=(lost_next_step + sum(repeated.values())) / (PASSES * sum(costs) * len(plan.tasks)),
        computed_passes=computed_passes,
        scales=scales,
    )
