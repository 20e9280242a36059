"""The scales of exact sums: the power of two by which a parameter's gradients are multiplied before rounding.

If a gradient doesn't fit its scale, all workers compute the step again with another one. For the rest there are two
rules. A loop of one's own derives every scale from the largest gradient of the last step, which its workers exchange in
any case. In a pipeline all scales begin with 1, and change only if a gradient doesn't fit: workers know no more than
that from the vote of the step. Compact sums have no bits to spare for that, so there the vote tells more, and scales
follow the last step, too. Either way scales are the same on any number of workers.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from elaswave.base.kernels.operands import FRACTION_BITS
from elaswave.base.tensor_blocks import SCALES_PREFIX, Scalars

BOUND = 128.0
"""Scaled gradients of one micro-batch must stay below this: a float64 next to 1.5 * 2**8 has its last bit at 2**-44."""
SMALLEST = 2.0**-22
"""The largest scaled gradient of a parameter should reach this: from here on, float32 loses nothing that matters."""
COMPACT_BITS = 24  # fractional bits of compact sums, which are int32
COMPACT_RANGE = 15  # bits between the bound and the smallest acceptable value of a parameter's largest gradient there
COMPACT_BITS_MIN = 16  # with fewer, a gradient of a thousandth of the largest is off by more than 1 %
ROOM_BITS = 5  # distance in bits between the bound and the gradient from which a new scale is derived


def bound_of(num_micro_batches: int) -> float:
    """Return the upper bound for scaled gradients, so that their sum over a step's micro-batches cannot overflow."""
    return min(BOUND, 2.0 ** (63 - FRACTION_BITS) / max(1, num_micro_batches))


def compact_limits(num_micro_batches: int) -> tuple[float, float]:
    """Return the upper bound for scaled gradients in compact sums, and what a parameter's largest should reach.

    A bit remains free, as rounding can add half a unit for each micro-batch.
    """
    bound = 2.0 ** (30 - COMPACT_BITS) / max(1, num_micro_batches)
    return bound, bound * 2.0**-COMPACT_RANGE


def compact_bits(num_micro_batches: int) -> int:
    """Return how many bits compact sums keep of a parameter's largest gradient in a micro-batch."""
    bound, _ = compact_limits(num_micro_batches)
    return COMPACT_BITS + exponent_for(0, bound)


def coarse_sums_warning(num_batches: int) -> str:
    """Return a warning if a step has so many batches that compact sums keep too few bits; otherwise an empty text."""
    if (bits := compact_bits(num_batches)) >= COMPACT_BITS_MIN:
        return ""
    return (
        f"with {num_batches} batches in a step, compact sums keep only {bits} bits of each tensor's largest "
        "gradient, so its small gradients are rounded coarsely. Use fewer and larger batches, or "
        "--training.numerics=exact; fast numerics need no more memory, but are not bitwise reproducible"
    )


def top_of(magnitude: float) -> int:
    """Return the exponent of the lowest power of two above a magnitude; `ABSENT` for zero."""
    return math.frexp(magnitude)[1] if magnitude else ABSENT


def exponent_for(top: int, bound: float) -> int:
    """Return the exponent of the scale that puts a gradient of up to 2**top `ROOM_BITS` bits below `bound`."""
    return math.frexp(bound)[1] - 1 - ROOM_BITS - top


# -- for a loop of one's own ---------------------------------------------------------------------------------------


class FixedPointScales:
    """The scales of a loop's sums, and how well the gradients of a step fit them; fast sums need none.

    Attributes:
        exponents: per parameter, the exponent of its scale: its gradients are multiplied by 2**exponent.
        largest: per parameter, the largest gradient of this worker's batches; complete when no reads are pending.
    """

    exponents: list[int]
    largest: list[float]
    _bound: float
    _smallest = SMALLEST
    _is_compact = False

    def _set_limits(self, num_batches: int) -> None:
        """Set the limits of scaled gradients for a step with so many batches on all workers together."""
        self._bound = bound_of(num_batches)
        if self._is_compact:
            self._bound, self._smallest = compact_limits(num_batches)

    def _kernel_exponent(self, index: int) -> int:
        """Return the exponent that the kernels get for a parameter.

        The kernels always round to `FRACTION_BITS` bits, so compact sums, which keep fewer, are scaled down further.
        """
        return self.exponents[index] - self._is_compact * (FRACTION_BITS - COMPACT_BITS)

    def _note_magnitude(self, index: int, magnitude: float) -> None:
        self.largest[index] = math.inf if math.isnan(magnitude) else max(self.largest[index], magnitude)

    def needs_rescaling(self, largest: Sequence[float]) -> bool:
        """Return whether some scale was wrong, given the largest gradients of all workers.

        Infinite gradients don't count, as no scale helps them.
        """
        scaled = [math.ldexp(magnitude, exponent) for magnitude, exponent in zip(largest, self.exponents, strict=True)]
        return any(0 < magnitude < self._smallest or self._bound <= magnitude < math.inf for magnitude in scaled)

    def rescale(self, largest: Sequence[float]) -> None:
        """Choose each parameter's scale anew for its `largest` gradient on all workers, unless that is 0 or inf."""
        for index, magnitude in enumerate(largest):
            if 0 < magnitude < math.inf:
                self.exponents[index] = exponent_for(top_of(magnitude), self._bound)


# -- for pipelines -------------------------------------------------------------------------------------------------

QUIET_BITS = -20
"""No scale becomes larger than 1 while any gradient of the model reaches this power of two. Next to such a gradient,
tiny gradients of other parameters are mostly rounding errors around zero, as for a bias before a norm."""
NEAR_BITS = -17
SMALL_BITS = -12
"""When scales change, gradients below 2**NEAR_BITS are moved just below 2**SMALL_BITS: room on both sides."""
CHANGES = 32
STEPS_PER_CHANGE = 32
"""For gradients that are too small, a step is computed again only while there were fewer than CHANGES changes, plus one
per STEPS_PER_CHANGE steps: if gradients keep jumping, the precision of the smallest isn't worth the time."""
ABSENT = -(1 << 20)  # stands for the exponent of a gradient that is zero
UNLIMITED = 1 << 20  # larger than any scale's exponent
SQUARE = "square."
COUNT = "changes"
COMPACT = "compact"
LOSS = "loss"
LOSS_CHANGES = "loss_changes"

Exponents = Mapping[int, int]  # by index of the parameter; 0 if missing


@dataclass(frozen=True, slots=True, kw_only=True)
class Scales:
    """Scales of a pipeline job, part of its state.

    Attributes:
        squares: for squared gradients, which some steps sum instead.
        changes: how often a step was computed again.
        is_compact: the sums have 32 bits.
        loss: 0 while the loss is divided by a nominal number of targets. Otherwise a step's targets are counted before
            its passes, and the loss that is divided by their number is multiplied by this.
        loss_changes: how often a step was computed again for another `loss`.
    """

    gradients: Exponents
    squares: Exponents
    changes: int = 0
    is_compact: bool = False
    loss: float = 0.0
    loss_changes: int = 0

    def of(self, *, squared: bool) -> Exponents:
        """Return the scales' exponents by parameter index: those for squared gradients, or for plain ones."""
        return self.squares if squared else self.gradients

    def to_scalars(self) -> dict[str, float]:
        """Return the scales as named numbers to store with a state; empty if they have never changed."""
        if self == FIRST:
            return {}
        gradients = {f"{SCALES_PREFIX}{index}": exponent for index, exponent in self.gradients.items()}
        squares = {f"{SCALES_PREFIX}{SQUARE}{index}": exponent for index, exponent in self.squares.items()}
        mark = {f"{SCALES_PREFIX}{COMPACT}": 1} if self.is_compact else {}
        loss = {SCALES_PREFIX + LOSS: self.loss, SCALES_PREFIX + LOSS_CHANGES: self.loss_changes} if self.loss else {}
        return {**gradients, **squares, **mark, **loss, f"{SCALES_PREFIX}{COUNT}": self.changes}

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> Self:
        """Read the scales from the scalars of a state. Without any, all scales are 1."""
        numbers = {
            name.removeprefix(SCALES_PREFIX): int(value or 0)
            for name, value in scalars.items()
            if name.startswith(SCALES_PREFIX) and name != SCALES_PREFIX + LOSS
        }
        changes = numbers.pop(COUNT, 0)
        loss_changes = numbers.pop(LOSS_CHANGES, 0)
        is_compact = bool(numbers.pop(COMPACT, 0))
        squares = {int(name.removeprefix(SQUARE)): numbers[name] for name in numbers if name.startswith(SQUARE)}
        gradients = {int(name): numbers[name] for name in numbers if not name.startswith(SQUARE)}
        loss = float(scalars.get(SCALES_PREFIX + LOSS) or 0.0)
        return cls(
            gradients=gradients,
            squares=squares,
            changes=changes,
            is_compact=is_compact,
            loss=loss,
            loss_changes=loss_changes,
        )

    def bound(self, num_micro_batches: int) -> float:
        """Return the upper bound for scaled gradients.

        The kernels always round to `FRACTION_BITS` bits, so the bound of compact sums, which keep fewer, is lower.
        """
        if self.is_compact:
            return math.ldexp(compact_limits(num_micro_batches)[0], COMPACT_BITS - FRACTION_BITS)
        return bound_of(num_micro_batches)

    def common(self, num_parameters: int, *, squared: bool) -> int:
        """Return the lowest exponent among all parameters: the one scale with which the gradient's norm is summed.

        A parameter that is missing counts as 0. `squared`: take the scales of squared gradients.
        """
        exponents = self.of(squared=squared)
        lowest = min(exponents.values(), default=0)
        return lowest if len(exponents) == num_parameters else min(lowest, 0)

    def changed(self, tops: Sequence[int], bound: float, *, squared: bool) -> Scales:
        """Return new fixed-point scales that a step's gradients fit, so that the step can be computed again.

        Args:
            tops: per parameter, `top_of` its largest gradient.
            bound: the limit for scaled gradients; see `Scales.bound`.
            squared: change the scales of squared gradients.
        """
        exponents = dict(self.of(squared=squared))
        highest = math.frexp(bound)[1] - 1
        limit = _limit(quiet=max(tops, default=0) <= QUIET_BITS, squared=squared)
        for index, top in enumerate(tops):
            if top == ABSENT:
                continue
            scaled_top = top + exponents.get(index, 0)
            if scaled_top > highest or self.is_compact:
                exponents[index] = exponent_for(top, bound)
            elif scaled_top <= NEAR_BITS and exponents.get(index, 0) < limit:
                exponents[index] = min(SMALL_BITS - top, limit)
        return replace(self._with(exponents, squared=squared), changes=self.changes + 1)

    def shifted(self, shifts: Exponents, *, squared: bool) -> Scales:
        """Return the scales with `shifts` added to their exponents; see `decode_shifts`."""
        exponents = self.of(squared=squared)
        moved = {index: exponents.get(index, 0) + shift for index, shift in shifts.items()}
        return self._with({**exponents, **moved}, squared=squared)

    def _with(self, exponents: Exponents, *, squared: bool) -> Scales:
        exponents = {index: exponent for index, exponent in exponents.items() if exponent}
        return replace(self, squares=exponents) if squared else replace(self, gradients=exponents)


def _limit(*, quiet: bool, squared: bool) -> int:
    """Return the exponent of the largest allowed scale; `quiet`: all gradients are tiny, see `QUIET_BITS`.

    Squares get no scale above 1, as they don't need precision.
    """
    return UNLIMITED if quiet and not squared else 0


FIRST = Scales(gradients={}, squares={})  # the scales at the start of every job: all are 1
FIRST_COMPACT = replace(FIRST, is_compact=True)

COUNTS = 2  # integers in a vote that concern all parameters; each parameter has another one
ENOUGH = 1 << 32
"""The number that a worker adds to a parameter's integer in the vote if its gradient is large enough; each worker that
has a gradient at all adds 1."""


def encode(largest: Mapping[int, float], exponents: Exponents, bound: float, num_parameters: int) -> np.ndarray:
    """Encode how well a worker's gradients fit their fixed-point scales, as integers for a sum over all workers.

    Integer 0 counts the gradients that are too large for their scales, and integer 1 those that are not tiny before
    scaling. Then each parameter has one: 1 if it has a gradient, plus `ENOUGH` if that is large enough.
    """
    magnitudes = np.fromiter(largest.values(), np.float64, len(largest))
    scaled = np.ldexp(magnitudes, [exponents.get(index, 0) for index in largest]) if exponents else magnitudes
    numbers = np.zeros(COUNTS + num_parameters, np.int64)
    numbers[0] = np.count_nonzero(scaled >= bound)
    numbers[1] = np.count_nonzero(magnitudes >= 2.0**QUIET_BITS)
    numbers[COUNTS + np.fromiter(largest, np.int64, len(largest))] = (scaled > 0) + ENOUGH * (scaled >= SMALLEST)
    return numbers


def decode(total: Sequence[int], exponents: Exponents, *, squared: bool) -> tuple[bool, bool]:
    """Return whether some gradient is too large, and whether some are too small where another scale would help.

    `total` is the sum of all workers' results of `encode`: the number of gradients that are too large, the number of
    those that are not tiny, and an integer for each parameter, which is below `ENOUGH` if no worker's gradient is large
    enough.
    """
    limit = _limit(quiet=not total[1], squared=squared)
    small = [index for index, number in enumerate(total[COUNTS:]) if 0 < number < ENOUGH]
    return total[0] > 0, any(exponents.get(index, 0) < limit for index in small)


FITTING_SHIFTS = range(-ROOM_BITS, COMPACT_RANGE - ROOM_BITS + 1)
"""A gradient fits its compact sum if the best scale for it is so many bits above the present one."""
COUNTED_SHIFTS = range(FITTING_SHIFTS.start - 1, FITTING_SHIFTS.stop + 3)  # four 16-bit counters fill an integer


def encode_shifts(largest: Mapping[int, float], exponents: Exponents, bound: float, num_parameters: int) -> np.ndarray:
    """Encode how far the scales of compact sums are from the best for a worker's gradients, for a sum over all workers.

    Each parameter has a counter for each of `COUNTED_SHIFTS`; the first and the last also count all beyond them.
    """
    counters = np.zeros((num_parameters, len(COUNTED_SHIFTS)), np.uint16)
    for index, magnitude in largest.items():
        if magnitude:
            shift = exponent_for(top_of(magnitude), bound) - exponents.get(index, 0)
            counters[index, min(max(shift, COUNTED_SHIFTS[0]), COUNTED_SHIFTS[-1]) - COUNTED_SHIFTS.start] = 1
    return counters.reshape(-1).view(np.int64)


def decode_shifts(total: Sequence[int]) -> dict[int, int]:
    """Return, by parameter with a gradient, the lowest shift in the sum of all workers' results of `encode_shifts`."""
    is_counted = np.array(total, np.int64).view(np.uint16).reshape(-1, len(COUNTED_SHIFTS)) > 0
    lowest = is_counted.argmax(1) + COUNTED_SHIFTS.start
    return {int(index): int(lowest[index]) for index in np.flatnonzero(is_counted.any(1))}


def computes_again(too_large: bool, too_small: bool, changes: int, step: int) -> bool:
    """Return whether a step is computed again with new scales, as gradients were too large or too small for theirs.

    Small ones count only while the scales have had few `changes` for so many steps; see `CHANGES`.
    """
    return too_large or (too_small and changes < CHANGES + step // STEPS_PER_CHANGE)
