"""Limits the time for inspections, the scans of a script's variables that find steps which a replay can skip (pure).

A replay repeats all steps between two inspections that differ, and those before the first and after the last one of a
loop. So inspections are most useful at both ends of a loop, and early in a training, when scripts make their objects.

An inspection follows steps 1, 4, 16 and so on, the end of the first epoch, and each checkpoint. Otherwise, the time
between two is 250 times as long as one takes. Inspections take at most 1 % of a long run. An epoch that is shorter than
about 200 inspections may be replayed completely.
"""

from dataclasses import dataclass, replace
from typing import Self

SHARE = 0.01  # of a worker's time, for all inspections
REGULAR_SHARE = 0.004  # for those that come by the clock
ADVANCE_S = 1.0  # may be spent before it is earned, so that a short training is inspected, too
ADVANCED_MIN = 3  # so many inspections are allowed in advance, even if they take longer than `ADVANCE_S`
EARLY_FACTOR = 4  # early inspections follow step 1, 4, 16, ... of a training
REMEMBERED = 3  # how many of the latest inspections' durations are kept


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """The time that a worker has spent on scanning its script's variables, which decides when the next scan is due."""

    began_s: float
    last_s: float = 0.0  # when the last inspection ended
    spent_s: float = 0.0
    costs_s: tuple[float, ...] = ()  # of the last inspections

    def after(self, began_s: float, ended_s: float) -> Self:
        """Return the time budget after one more scan of the script's variables, from `began_s` to `ended_s`."""
        cost_s = ended_s - began_s
        costs_s = (*self.costs_s, cost_s)[-REMEMBERED:]
        return replace(self, last_s=ended_s, spent_s=self.spent_s + cost_s, costs_s=costs_s)

    def is_due(self, now_s: float, *, is_useful: bool) -> bool:
        """Return whether to scan the script's variables now (an inspection), given the time budget for such scans.

        `is_useful`: the worker is at one end of a loop or of its first epoch, or at a step that `is_early`.
        """
        if not self.costs_s:
            return True
        cost_s = min(self.costs_s)  # the minimum, as the first inspection is slowed by cold caches
        if self.spent_s >= max(ADVANCE_S, ADVANCED_MIN * cost_s) + SHARE * (now_s - self.began_s):
            return False
        return is_useful or REGULAR_SHARE * (now_s - self.last_s) >= cost_s


def is_early(step: int) -> bool:
    """Return whether a step number is a power of `EARLY_FACTOR`."""
    while step > 1 and step % EARLY_FACTOR == 0:
        step //= EARLY_FACTOR
    return step == 1
