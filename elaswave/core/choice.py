"""Wait for a spare, swap it in, or shrink: choose what finishes the run first (pure)."""

import math
from dataclasses import astuple, dataclass
from enum import StrEnum

from elaswave.base.formatting import time_left


class Choice(StrEnum):
    """What the job does now; less disruptive choices first."""

    STAY = "stay"  # keep the current plan
    SWAP = "swap"  # the spare is ready, and takes over at once
    SHRINK = "shrink"  # continue without the member; admit the spare later if that saves time
    WAIT = "wait"  # pause until the spare is ready


_DOING = {
    Choice.STAY: "keeping the plan",
    Choice.SWAP: "taking a standby",
    Choice.SHRINK: "continuing with fewer workers",
    Choice.WAIT: "waiting",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryEstimates:
    """The estimates that a choice depends on; times are in seconds, and infinite for what is impossible."""

    steps_left: int
    arrival_s: float  # until the spare is ready; 0 if it is, infinite if none is coming
    step_full_s: float
    step_now_s: float  # with the current plan and the straggler; infinite if a member has failed
    step_shrunk_s: float  # with a plan without the member; infinite when too few would be left
    shrink_s: float
    admit_s: float  # to admit the spare, from either plan


def decide(outlook: RecoveryEstimates) -> tuple[Choice, str]:
    """Return the choice that finishes the run first, and a text that compares it with the next best.

    On a tie, the less disruptive choice wins.
    """
    times_s = finish_times_s(outlook)
    best, second, *_ = sorted(times_s, key=lambda choice: times_s[choice])
    if math.isinf(times_s[best]):
        raise ValueError(f"{outlook}: no way ends: no standby is coming, and too few members are left")
    saved_s = times_s[second] - times_s[best]
    if math.isinf(saved_s):
        return best, "the only way to finish"
    comparison = f"{time_left(saved_s)} faster than" if saved_s >= 1 else "as fast as"
    return best, f"about {comparison} {_DOING[second]}"


def finish_times_s(outlook: RecoveryEstimates) -> dict[Choice, float]:
    """Estimate how long the rest of the run takes with each choice."""
    if not all(value >= 0 for value in astuple(outlook)):
        raise ValueError(f"{outlook}: give times that are not negative")
    full_s = _steps_s(outlook.steps_left, outlook.step_full_s)
    return {
        Choice.STAY: _steps_s(outlook.steps_left, outlook.step_now_s),
        Choice.SWAP: math.inf if outlook.arrival_s > 0 else outlook.admit_s + full_s,
        Choice.SHRINK: _time_after_shrinking(outlook),
        Choice.WAIT: outlook.arrival_s + outlook.admit_s + full_s,
    }


def _time_after_shrinking(outlook: RecoveryEstimates) -> float:
    """Return the time to finish after shrinking, with or without the spare, whichever is shorter.

    The spare would be admitted at the first step boundary after its arrival.
    """
    without_spare_s = outlook.shrink_s + _steps_s(outlook.steps_left, outlook.step_shrunk_s)
    if math.isinf(without_spare_s) or math.isinf(outlook.arrival_s) or outlook.step_shrunk_s == 0:
        return without_spare_s
    steps_before_spare = min(
        math.ceil(max(outlook.arrival_s - outlook.shrink_s, 0.0) / outlook.step_shrunk_s), outlook.steps_left
    )
    steps_with_spare = outlook.steps_left - steps_before_spare
    with_spare_s = (
        outlook.shrink_s
        + steps_before_spare * outlook.step_shrunk_s
        + outlook.admit_s
        + _steps_s(steps_with_spare, outlook.step_full_s)
    )
    return min(without_spare_s, with_spare_s)


def _steps_s(count: int, step_s: float) -> float:
    """Return the duration of `count` steps; zero steps take no time, even if a step would take forever."""
    return count * step_s if count else 0.0
