"""Gives the step's gradient to the parameters of a loss that the job doesn't train, on every worker.

The script may step them with an optimizer of its own, after the job's step. Their gradients are summed as integers, so
the bits don't depend on who has computed which micro-batch.
"""

import math
from collections.abc import Sequence
from typing import Any

import torch

from elaswave.base.device_copies import fetch
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_rows
from elaswave.engines.pipeline.layers.modules import dense
from elaswave.engines.pipeline.losses.loss import OwnGradients
from elaswave.state.numerics.scales import ABSENT, UNLIMITED, top_of

SUM_BITS = 62  # of an int64, without the sign and one for rounding
NO_GRADIENT = ABSENT - 1  # in place of a gradient's exponent; zeros have `ABSENT`
Gradients = list[torch.Tensor | None]  # by parameter


def _top_of(parts: Sequence[torch.Tensor]) -> int:
    """Return the exponent of the power of two above all elements; `UNLIMITED` if one isn't finite."""
    magnitudes = [float(part.abs().max()) for part in parts if part.numel()]
    return max((top_of(x) if math.isfinite(x) else UNLIMITED for x in magnitudes), default=NO_GRADIENT)


def exact_sums(group: Group, parts: Sequence[Sequence[torch.Tensor]], sizes: Sequence[int], addends: int) -> Gradients:
    """Sum each parameter's gradient `parts` over all members in fixed point, so in any order alike. Collective.

    `addends` bounds the number of terms. A flat sum is None if no member has a part, and NaN if one isn't finite.
    """
    tops = [max(column) for column in zip(*gather_rows(group, [*map(_top_of, parts)]), strict=True)]
    sizes = [size * (top != NO_GRADIENT) for size, top in zip(sizes, tops, strict=True)]
    scales = [2.0 ** (SUM_BITS - addends.bit_length() - top) if ABSENT < top < UNLIMITED else 1.0 for top in tops]
    total = torch.zeros(sum(sizes), dtype=torch.int64)
    for own_parts, scale, own_sum in zip(parts, scales, total.split(sizes), strict=True):
        for part in own_parts:
            own_sum += (part.flatten().double() * scale).round().long()
    group.all_reduce(total)
    return [
        None if top == NO_GRADIENT else flat.double() / (math.nan if top == UNLIMITED else scale)
        for top, scale, flat in zip(tops, scales, total.split(sizes), strict=True)
    ]


class LossGradients:
    """The `.grad` of these parameters around a step. As in torch, the step adds to what the script hasn't zeroed."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._step = 0
        self._before: Gradients = []  # that step, for another attempt at it
        self._after: Gradients = []  # for a repetition of the script's code

    def _present(self) -> Gradients:
        return [parameter.grad for parameter in self._parameters]

    def _set(self, gradients: Gradients) -> None:
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = None if gradient is None else gradient.to(parameter.device, copy=True)

    def begin(self, step: int) -> None:
        """Save the script's `.grad`s at a step's first attempt; a further attempt starts from the same ones."""
        if step != self._step:
            self._step = step
            self._before = self._present()
        self._after = self._before

    def reduce(self, group: Group, by_micro_batch: OwnGradients, addends: int, scale: float) -> None:
        """Sum the gradients of all members' micro-batches, and multiply them by `scale`. Collective."""
        parts = [[fetch(dense(own[x])) for own in by_micro_batch.values() if x in own] for x in self._parameters]
        sums = exact_sums(group, parts, [x.numel() for x in self._parameters], addends)
        self._after = [*self._before]
        for number, (parameter, flat, before) in enumerate(zip(self._parameters, sums, self._before, strict=True)):
            if flat is not None:
                gradient = (flat * scale).to(parameter.dtype).view(parameter.shape)
                self._after[number] = gradient if before is None else before.cpu() + gradient

    def give(self, step: int) -> None:
        """Set `.grad` to the result of the committed `step`, also when the script repeats that step's code."""
        if step == self._step:
            self._set(self._after)

    def state(self) -> list[Any]:
        """Return what a new worker or a resumed run needs; empty without any gradient."""
        present = [x if type(x) is torch.Tensor else None for x in self._present()]  # without stand-ins
        has_any = any(gradient is not None for gradient in (*self._after, *present))
        return [self._step, self._before, self._after, present] if has_any else []

    def load(self, state: Sequence[Any]) -> None:
        if state and len(state[-1]) == len(self._parameters):
            self._step, self._before, self._after, present = state
            self._set(present)
