"""Decides when a step must be computed again with another scale of its gradient sums or of its loss.

Gradients may not fit their fixed-point sums; `numerics.scales` has that rule. Or the scale of the loss was wrong: it is
divided by a nominal number of targets, and the vote corrects the sum. That is only right if the backward pass is
linear, which a script's hooks and autograd functions (*foreign code*) may not be. So once a step with such code needs a
correction, it is computed again, and from then on the targets of each step are counted ahead. Where a loss counts in
its own way, the last step's ratio of the two counts is assumed, and a step for which that proves wrong is computed
again. All of this follows from the vote and the scales, which are part of the state.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from elaswave.base.ranges import Range, intersect
from elaswave.base.tensor_blocks import Scalars
from elaswave.communicator.reports import gather_rows
from elaswave.config import Config, Numerics
from elaswave.core.member import Member
from elaswave.engines.pipeline.losses.loss import Loss
from elaswave.engines.pipeline.phases.open_step import OpenStep
from elaswave.engines.pipeline.phases.vote import Vote
from elaswave.engines.pipeline.shards.gradients import StageGradients, first_scales
from elaswave.run import event_fields
from elaswave.run.telling import tell_warning
from elaswave.state.numerics import scales
from elaswave.state.zero.schema import FRESH

NAMED_MAX = 3  # parameters that an event names
NUM_MARKS = 2  # flags that begin `Vote.fit`: foreign code in a backward pass, and gradients of the loss's parameters
LOSS_TRIES = 2  # with the targets counted ahead, and with the count that this has given


def _addends(config: Config, micro_batches: int) -> int:
    """Return how many gradients a step adds for a weight; each rank that shares a micro-batch adds a part."""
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

    def __init__(
        self,
        member: Member,
        gradients: StageGradients,
        loss: Loss,
        open_step: OpenStep,
        sums_squares: Callable[[], bool],
    ) -> None:
        """`sums_squares` tells whether the open step sums squared gradients, as EWC needs, in place of gradients."""
        self._member = member
        self._gradients = gradients
        self._parameters = gradients.buckets.parameter_table.parameters
        self._loss = loss
        self._open_step = open_step
        self._sums_squares = sums_squares
        self._num_flags = 0 if loss.is_built_in else NUM_MARKS
        self._last_loss_change = 0  # a limit for the open step, as fast numerics may give ever new counts

    def begin_attempt(self) -> None:
        """Give the sums and the loss the scales with which the open step is computed."""
        self._gradients.exponents = self._exponents()
        self._loss.factor = self._open_step.scales.loss
        self._loss.begin_step(self._member.step + 1, self._member.config)

    def encode_fit(self) -> Sequence[int] | np.ndarray:
        """Encode for the step's vote whether this member's gradients fit the ranges of their fixed-point sums."""
        config = self._member.config
        gradients = self._gradients
        flags = [gradients.needs_true_size, bool(gradients.of_loss)][: self._num_flags]
        if config.training.numerics is Numerics.FAST:
            return flags
        bound = self._open_step.scales.bound(_addends(config, self._loss.micro_batches_per_step))
        encode = scales.encode_shifts if self._open_step.scales.is_compact else scales.encode
        fit = encode(gradients.largest_magnitudes, self._exponents(), bound, len(self._parameters))
        return np.concatenate([flags, fit]) if flags else fit

    def begin_tries(self) -> None:
        """Limit how often the open step may be computed again for another scale of the loss."""
        self._last_loss_change = self._open_step.scales.loss_changes + LOSS_TRIES

    def other_scales(self, vote: Vote) -> scales.Scales | None:
        """Return the scales with which the step must be computed again, if any. Collective."""
        present = self._open_step.scales
        if vote.not_finite:
            return None
        if self._has_wrong_loss_scale(vote) and present.loss_changes < self._last_loss_change:
            return replace(present, loss=present.loss * vote.correction or 1.0, loss_changes=present.loss_changes + 1)
        return self._agree_on_scales() if self._needs_rescaling(vote) else None

    def _has_wrong_loss_scale(self, vote: Vote) -> bool:
        """Return whether a script's backward code has seen gradients scaled otherwise than in plain PyTorch."""
        if not (self._num_flags and vote.fit[0] and vote.correction) or self._sums_squares():
            return False
        return not math.isclose(vote.correction, 1.0, rel_tol=1e-6)

    def reduce_loss_gradients(self, vote: Vote) -> None:
        """Sum the gradients of the loss's own parameters, if any member has one. Collective."""
        if self._num_flags and vote.fit[1]:
            addends = _addends(self._member.config, self._loss.micro_batches_per_step)
            correction = 1.0 if self._sums_squares() else vote.correction
            self._loss.reduce_gradients(self._member.world(), self._gradients.of_loss, addends, correction)

    def _needs_rescaling(self, vote: Vote) -> bool:
        """Return whether the step must be computed again, as gradients did not fit their fixed-point sums."""
        fit = vote.fit[self._num_flags :]
        if not fit:
            return False
        if self._open_step.scales.is_compact:
            shifts = scales.decode_shifts(fit).values()
            too_large = min(shifts, default=0) < scales.FITTING_SHIFTS[0]
            too_small = max(shifts, default=0) > scales.FITTING_SHIFTS[-1]
        else:
            too_large, too_small = scales.decode(fit, self._exponents(), squared=self._sums_squares())
        return scales.computes_again(too_large, too_small, self._open_step.scales.changes, self._member.step + 1)

    def scales_after(self, vote: Vote) -> scales.Scales:
        """Return the scales of the step after the open one, whose gradients have fitted in this vote."""
        present = self._open_step.scales
        if not present.is_compact:
            return present
        return present.shifted(scales.decode_shifts(vote.fit[self._num_flags :]), squared=self._sums_squares())

    def _agree_on_scales(self) -> scales.Scales:
        """Agree on fixed-point scales that the gradients fit, for computing the step again. Collective.

        If a member is lost meanwhile, members that have the new scales by then share them in the recovery.
        """
        member = self._member
        open_step = self._open_step
        largest = self._gradients.largest_magnitudes
        # A "top" is the exponent of the power of two just above a parameter's largest gradient.
        own_top_exponents = [scales.top_of(largest.get(index, 0.0)) for index in range(len(self._parameters))]
        top_exponents = [max(column) for column in zip(*gather_rows(member.world(), own_top_exponents), strict=True)]
        bound = open_step.scales.bound(_addends(member.config, self._loss.micro_batches_per_step))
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
        names = [self._parameters[index].name for index in changed]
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
        return self._open_step.scales.common(len(self._parameters), squared=self._sums_squares())

    def scales_in_shard(self, ranges: Sequence[Range]) -> list[tuple[int, int, int]]:
        """Return the scales that turn a shard's fixed-point sums into floats, as (start, stop, exponent) in the shard.

        The list is empty if the sums have 64 bits and all scales are 1.
        """
        exponents = self._exponents()
        is_compact = self._open_step.scales.is_compact
        if not (exponents or is_compact):
            return []
        bounds = [(parameter.start, parameter.stop) for parameter in self._parameters]
        stops = [stop for _, stop in bounds]
        runs = list[tuple[int, int, int]]()
        offset = 0
        for start, stop in intersect(ranges, bounds):
            runs.append((offset, offset + stop - start, exponents.get(bisect_right(stops, start), 0)))
            offset += stop - start
        return runs if is_compact or any(exponent for *_, exponent in runs) else []

    def _exponents(self) -> scales.Exponents:
        """Return the exponents of the fixed-point scales with which the uncommitted step sums, by parameter."""
        return self._open_step.scales.of(squared=self._sums_squares())
