"""Rescales a pipeline's fixed-point gradient sums when gradients don't fit; `numerics.scales` has the rule."""

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np

from elaswave.base.ranges import Range, intersect
from elaswave.base.tensor_blocks import Scalars
from elaswave.communicator.reports import gather_rows
from elaswave.config import Config, Numerics
from elaswave.core.member import Member
from elaswave.engines.pipeline.execution.stage import Stage
from elaswave.engines.pipeline.open_step import OpenStep
from elaswave.engines.pipeline.vote import Vote
from elaswave.run import event_fields
from elaswave.run.telling import tell_warning
from elaswave.state.numerics import scales
from elaswave.state.zero.schema import FRESH

NAMED_MAX = 3  # parameters that an event names


def first_scales(config: Config) -> scales.Scales:
    return scales.FIRST_COMPACT if config.training.numerics is Numerics.COMPACT else scales.FIRST


def _addends(config: Config, micro_batches: int) -> int:
    """Return how many gradients a step adds for a weight; each position that shares a micro-batch adds a part."""
    return micro_batches * config.parallelism.degrees.ranks_per_micro_batch


def adopt_scales(member: Member, scalars: Scalars) -> scales.Scales:
    """Return the scales of a restored state; the first ones if it has none for sums of this width."""
    first = first_scales(member.config)
    restored = scales.Scales.from_scalars(scalars)
    warning = first.is_compact and scales.coarse_sums_warning(_addends(member.config, member.config.micro_batches))
    if warning and member.index == 0 and not member.has_committed_step:
        tell_warning(member.recorder, warning)
    return first if scalars.get(FRESH) or restored.is_compact != first.is_compact else restored


class Rescaler:
    """Reads the scales of the open step's sums, and finds other ones if its gradients don't fit."""

    def __init__(self, member: Member, stage: Stage, open_step: OpenStep) -> None:
        self._member = member
        self._stage = stage
        self._open_step = open_step

    def encode_fit(self) -> Sequence[int] | np.ndarray:
        """Encode for the step's vote whether this member's gradients fit the ranges of their fixed-point sums."""
        config = self._member.config
        if config.training.numerics is Numerics.FAST:
            return ()
        bound = self._open_step.scales.bound(_addends(config, self._stage.loss.micro_batches_per_step))
        encode = scales.encode_shifts if self._open_step.scales.is_compact else scales.encode
        return encode(self._stage.gradients.largest_magnitudes, self._exponents(), bound, self._num_parameters())

    def needs_rescaling(self, vote: Vote) -> bool:
        """Return whether the step must be computed again, as gradients did not fit their fixed-point sums."""
        if not vote.fit:
            return False
        if self._open_step.scales.is_compact:
            shifts = scales.decode_shifts(vote.fit).values()
            too_large = min(shifts, default=0) < scales.FITTING_SHIFTS[0]
            too_small = max(shifts, default=0) > scales.FITTING_SHIFTS[-1]
        else:
            too_large, too_small = scales.decode(vote.fit, self._exponents(), squared=self._sums_squares())
        return scales.computes_again(too_large, too_small, self._open_step.scales.changes, self._member.step + 1)

    def scales_after(self, vote: Vote) -> scales.Scales:
        """Return the scales of the step after the open one, whose gradients have fitted in this vote."""
        present = self._open_step.scales
        if not present.is_compact:
            return present
        return present.shifted(scales.decode_shifts(vote.fit), squared=self._sums_squares())

    def agree_on_scales(self) -> scales.Scales:
        """Agree on fixed-point scales that the gradients fit, for computing the step again. Collective.

        If a member is lost meanwhile, members that have the new scales by then share them in the recovery.
        """
        member = self._member
        open_step = self._open_step
        largest = self._stage.gradients.largest_magnitudes
        # A "top" is the exponent of the power of two just above a parameter's largest gradient.
        own_top_exponents = [scales.top_of(largest.get(index, 0.0)) for index in range(self._num_parameters())]
        top_exponents = [max(column) for column in zip(*gather_rows(member.world(), own_top_exponents), strict=True)]
        bound = open_step.scales.bound(_addends(member.config, self._stage.loss.micro_batches_per_step))
        new_scales = open_step.scales.changed(top_exponents, bound, squared=self._sums_squares())
        is_expected = new_scales.is_compact and not self._exponents()  # compact sums take their first scales this way
        if member.world().rank == 0 and not is_expected:
            self._report_rescaling(new_scales, top_exponents)
        return new_scales

    def _report_rescaling(self, new_scales: scales.Scales, top_exponents: Sequence[int]) -> None:
        """Record the event that a step is computed again, with the parameters whose fixed-point scale changes.

        `top_exponents` has, per parameter, the exponent of the power of two just above its largest gradient.
        """
        old = self._exponents()
        new = new_scales.of(squared=self._sums_squares())
        changed = [index for index in range(len(top_exponents)) if old.get(index, 0) != new.get(index, 0)]
        names = [self._stage.layers.parameter_table.parameters[index].name for index in changed]
        listed = ", ".join(names[:NAMED_MAX])
        if len(names) > NAMED_MAX:
            listed += f", {len(names) - NAMED_MAX} more"
        highest = max((2.0 ** top_exponents[index] for index in changed), default=0.0)
        self._member.recorder.emit(
            event_fields.Scales,
            step=self._member.step + 1,
            epoch=self._member.entered_epoch,
            parameters=names,
            changes=new_scales.changes,
            message=f"computed again, as gradients of up to {highest:.2g} overflowed their fixed-point range: {listed}",
        )

    def common_exponent(self) -> int:
        """Return the lowest exponent among the scales of all parameters in the open step."""
        return self._open_step.scales.common(self._num_parameters(), squared=self._sums_squares())

    def scales_in_shard(self, ranges: Sequence[Range]) -> list[tuple[int, int, int]]:
        """Return the scales that turn a shard's fixed-point sums into floats, as (start, stop, exponent) in the shard.

        The list is empty if the sums have 64 bits and all scales are 1.
        """
        exponents = self._exponents()
        is_compact = self._open_step.scales.is_compact
        if not (exponents or is_compact):
            return []
        bounds = [(parameter.start, parameter.stop) for parameter in self._stage.layers.parameter_table.parameters]
        stops = [stop for _, stop in bounds]
        pieces = list[tuple[int, int, int]]()
        offset = 0
        for start, stop in intersect(ranges, bounds):
            pieces.append((offset, offset + stop - start, exponents.get(bisect_right(stops, start), 0)))
            offset += stop - start
        return pieces if is_compact or any(exponent for *_, exponent in pieces) else []

    def _sums_squares(self) -> bool:
        """Return whether the uncommitted step sums squared gradients, as EWC needs, in place of gradients."""
        return self._stage.sums_squares(self._member.step + 1)

    def _exponents(self) -> scales.Exponents:
        """Return the exponents of the fixed-point scales with which the uncommitted step sums, by parameter."""
        return self._open_step.scales.of(squared=self._sums_squares())

    def _num_parameters(self) -> int:
        return len(self._stage.layers.parameter_table.parameters)
