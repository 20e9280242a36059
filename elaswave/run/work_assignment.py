"""Describes which layers and micro-batches each worker computes, alike in a running job and in its report."""

from collections.abc import Sequence
from typing import NamedTuple

from elaswave.base.degrees import Degrees
from elaswave.base.formatting import min_to_max, numbered, ranges_text
from elaswave.base.grouping import grouped

COUNTS_SHOWN_MAX = 4  # a stage with more workers is shown by its smallest and largest share


class WorkAssignment(NamedTuple):
    """The part of every step that one worker computes."""

    rank: int
    stage: int | None = None  # None if the model isn't cut into layers, or the worker is idle
    layers: tuple[tuple[int, int], ...] = ()  # ranges: first layer, and last layer plus one
    micro_batches: int | None = None  # None if the events don't tell


def by_stage(assignments: Sequence[WorkAssignment]) -> list[list[WorkAssignment]]:
    """Group the workers by stage; a job without stages has a single group."""
    stages = grouped((assignment.stage, assignment) for assignment in assignments if assignment.stage is not None)
    return [stages[stage] for stage in sorted(stages)] or [list(assignments)]


def layers_text(assignments: Sequence[WorkAssignment]) -> str:
    """List the layers by stage, as in `0-4 | 5-7`; the replicas of a stage may be cut differently."""
    layers_by_stage = (
        sorted({assignment.layers for assignment in stage if assignment.layers}) for stage in by_stage(assignments)
    )
    return " | ".join(" or ".join(map(ranges_text, variants)) for variants in layers_by_stage)


def micro_batches_text(assignments: Sequence[WorkAssignment], degrees: Degrees) -> str:
    """List the micro-batches of the workers, or of their groups, by stage, as in `8+8 | 16`."""
    firsts = [assignment for assignment in assignments if not degrees.rank_in_group(assignment.rank)]
    return " | ".join(
        _counts_text([first.micro_batches and first.micro_batches * degrees.round_size for first in stage])
        for stage in by_stage(firsts)
    )


def _counts_text(counts: Sequence[int | None]) -> str:
    """Format the numbers of micro-batches of a stage's workers: `8+8`, or `7-8 each` for many; `?` if unknown."""
    # one worker records the batches of its whole model-parallel group, and a 0 would make the others look idle
    counts = [count for count in counts if count != 0] or counts
    if len(counts) <= COUNTS_SHOWN_MAX:
        return "+".join("?" if count is None else str(count) for count in counts)
    known = [count for count in counts if count is not None]
    return f"{min_to_max(known)} each" if known else "?"


def moved_layers(before: Sequence[WorkAssignment], after: Sequence[WorkAssignment]) -> list[int]:
    """Find the layers that a stage has gained."""
    before_pairs = _stages_and_layers(before)
    return sorted({layer for _, layer in _stages_and_layers(after) - before_pairs}) if before_pairs else []


def _stages_and_layers(assignments: Sequence[WorkAssignment]) -> set[tuple[int | None, int]]:
    """Return a pair (stage, layer) for each layer that some worker of a stage holds."""
    ranges = {(assignment.stage, layer_range) for assignment in assignments for layer_range in assignment.layers}
    return {(stage, layer) for stage, layer_range in ranges for layer in range(*layer_range)}


def new_plan_line(
    step: int, before: Sequence[WorkAssignment], after: Sequence[WorkAssignment], degrees: Degrees
) -> str:
    """Tell the plan that holds from a step on, and which layers it has moved."""
    moved = moved_layers(before, after)
    change = f"{numbered('layer', moved)} moved; " if moved else ""
    layers = f"layers {layers_text(after)}, " if moved or len(by_stage(after)) > 1 else ""
    idle = [assignment.rank for assignment in after if assignment.stage is None]
    waiting = f"; {numbered('rank', idle)} idle" if idle else ""
    return f"{change}the plan from step {step}: {layers}micro-batches {micro_batches_text(after, degrees)}{waiting}"
