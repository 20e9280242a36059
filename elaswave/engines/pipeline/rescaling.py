"""Rescales a pipeline's fixed-point gradient sums when gradients don't fit; `numerics.scales` has the rule."""

from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from elaswave.base.ranges import intersect
from elaswave.base.tensor_blocks import Scalars
from elaswave.config import Config, Numerics
from elaswave.core.collective_backend import gather_rows
from elaswave.engines.pipeline.vote import Vote
from elaswave.run import event_fields
from elaswave.run.telling import tell_warning
from elaswave.state.numerics import scales
from elaswave.state.zero.schema import FRESH

if TYPE_CHECKING:
    from elaswave.engines.pipeline.engine import PipelineEngine


NAMED_MAX = 3  # parameters that an event names
STAYS_EXACT = (
    "this training began with an earlier release, so its gradient sums keep 64 bits in spite of training.numerics = "
    "'compact'; see docs/upgrading.md"
)


def first_scales(config: Config) -> scales.Scales:
    return scales.FIRST_COMPACT if config.training.numerics is Numerics.COMPACT else scales.FIRST


def adopt_scales(engine: "PipelineEngine", scalars: Scalars) -> scales.Scales:
    """Return the scales of a restored state, and give this worker's sums the width that its training began with."""
    member = engine.member
    restored = first_scales(member.config) if scalars.get(FRESH) else scales.Scales.from_scalars(scalars)
    if member.config.training.numerics is Numerics.COMPACT:
        engine.stage.gradients.set_numerics(Numerics.COMPACT if restored.is_compact else Numerics.EXACT)
        warning = scales.coarse_sums_warning(member.config.micro_batches) if restored.is_compact else STAYS_EXACT
        if warning and member.index == 0 and not member.has_committed_step:
            tell_warning(member.recorder, warning)
    return restored


def encode_fit(engine: "PipelineEngine") -> Sequence[int] | np.ndarray:
    """Encode for the step's vote whether this member's gradients fit the ranges of their fixed-point sums."""
    config = engine.member.config
    if config.training.numerics is Numerics.FAST:
        return ()
    bound = engine.open_step.scales.bound(config.micro_batches)
    encode = scales.encode_shifts if engine.open_step.scales.is_compact else scales.encode
    return encode(engine.stage.gradients.largest_magnitudes, _exponents(engine), bound, _num_parameters(engine))


def needs_rescaling(engine: "PipelineEngine", vote: Vote) -> bool:
    """Return whether the step must be computed again, as gradients did not fit the range of their fixed-point sums."""
    if not vote.fit:
        return False
    if engine.open_step.scales.is_compact:
        shifts = scales.decode_shifts(vote.fit).values()
        too_large = min(shifts, default=0) < scales.FITTING_SHIFTS[0]
        too_small = max(shifts, default=0) > scales.FITTING_SHIFTS[-1]
    else:
        too_large, too_small = scales.decode(vote.fit, _exponents(engine), squared=_sums_squares(engine))
    return scales.computes_again(too_large, too_small, engine.open_step.scales.changes, engine.member.step + 1)


def scales_after(engine: "PipelineEngine", vote: Vote) -> scales.Scales:
    """Return the scales of the step after the open one, whose gradients have fitted in this vote."""
    present = engine.open_step.scales
    if not present.is_compact:
        return present
    return present.shifted(scales.decode_shifts(vote.fit), squared=_sums_squares(engine))


def rescale_and_compute_again(engine: "PipelineEngine") -> None:
    """Agree on fixed-point scales that the gradients fit, and compute this worker's part of the step again.

    If a member is lost meanwhile, members that have the new scales by then share them in the recovery.
    """
    member = engine.member
    open_step = engine.open_step
    largest = engine.stage.gradients.largest_magnitudes
    # A "top" is the exponent of the power of two just above a parameter's largest gradient.
    own_top_exponents = [scales.top_of(largest.get(index, 0.0)) for index in range(_num_parameters(engine))]
    top_exponents = [max(column) for column in zip(*gather_rows(member.world(), own_top_exponents), strict=True)]
    bound = open_step.scales.bound(member.config.micro_batches)
    new_scales = open_step.scales.changed(top_exponents, bound, squared=_sums_squares(engine))
    is_expected = new_scales.is_compact and not _exponents(engine)  # compact sums take their first scales this way
    if member.world().rank == 0 and not is_expected:
        _report_rescaling(engine, new_scales, top_exponents)
    open_step.close()
    open_step.scales = new_scales
    engine.set_tasks(engine.plan.tasks)
    open_step.begin(engine.stage)
    engine.model_handle.forward_backward(open_step.micro_batches)


def _report_rescaling(engine: "PipelineEngine", new_scales: scales.Scales, top_exponents: Sequence[int]) -> None:
    """Record the event that a step is computed again, with the parameters whose fixed-point scale changes.

    `top_exponents` has, per parameter, the exponent of the power of two just above its largest gradient.
    """
    old = _exponents(engine)
    new = new_scales.of(squared=_sums_squares(engine))
    changed = [index for index in range(len(top_exponents)) if old.get(index, 0) != new.get(index, 0)]
    names = [engine.stage.layers.parameter_table.parameters[index].name for index in changed]
    listed = ", ".join(names[:NAMED_MAX])
    if len(names) > NAMED_MAX:
        listed += f", {len(names) - NAMED_MAX} more"
    highest = max((2.0 ** top_exponents[index] for index in changed), default=0.0)
    engine.member.recorder.emit(
        event_fields.Scales,
        step=engine.member.step + 1,
        epoch=engine.member.entered_epoch,
        parameters=names,
        changes=new_scales.changes,
        message=f"computed again, as gradients of up to {highest:.2g} overflowed their fixed-point range: {listed}",
    )


def common_exponent(engine: "PipelineEngine") -> int:
    """Return the lowest exponent among the scales of all parameters in the open step."""
    return engine.open_step.scales.common(_num_parameters(engine), squared=_sums_squares(engine))


def scales_in_shard(engine: "PipelineEngine") -> list[tuple[int, int, int]]:
    """Return the scales that turn this shard's fixed-point sums into floats, as (start, stop, exponent) in the shard.

    The list is empty if the sums have 64 bits and all scales are 1.
    """
    exponents = _exponents(engine)
    is_compact = engine.open_step.scales.is_compact
    if not (exponents or is_compact):
        return []
    shards = engine.shards
    bounds = [(parameter.start, parameter.stop) for parameter in engine.stage.layers.parameter_table.parameters]
    stops = [stop for _, stop in bounds]
    pieces = list[tuple[int, int, int]]()
    offset = 0
    for start, stop in intersect(shards.layout.ranges(shards.index), bounds):
        pieces.append((offset, offset + stop - start, exponents.get(bisect_right(stops, start), 0)))
        offset += stop - start
    return pieces if is_compact or any(exponent for *_, exponent in pieces) else []


def _sums_squares(engine: "PipelineEngine") -> bool:
    """Return whether the uncommitted step sums squared gradients, as EWC needs, in place of gradients."""
    return engine.stage.sums_squares(engine.member.step + 1)


def _exponents(engine: "PipelineEngine") -> scales.Exponents:
    """Return the exponents of the fixed-point scales with which the uncommitted step sums, by parameter."""
    return engine.open_step.scales.of(squared=_sums_squares(engine))


def _num_parameters(engine: "PipelineEngine") -> int:
    return len(engine.stage.layers.parameter_table.parameters)
