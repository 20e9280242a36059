"""Wait for a spare, swap it in, or shrink: choose what finishes the run first (pure)."""

import math
from dataclasses import astuple, dataclass
from enum import StrEnum


class Choice(StrEnum):
    """What the job does now; less disruptive choices first."""

    STAY = "stay"  # keep the current plan
    SWAP = "swap"  # the spare is ready, and takes over at once
    SHRINK = "shrink"  # continue without the member; admit the spare later if that saves time
    WAIT = "wait"  # pause until the spare is ready


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """What a decision depends on; times in seconds, infinite for what is impossible."""

    steps_left: int
    arrival_s: float  # until the spare is ready; 0 if it is, infinite if none is coming
    step_full_s: float
    step_now_s: float  # with the current plan and the straggler; infinite if a member has failed
    step_shrunk_s: float  # with a plan without the member; infinite when too few would be left
    shrink_s: float
    admit_s: float  # to admit the spare, from either plan


def decide(outlook: Outlook) -> tuple[Choice, str]:
    """The choice that finishes the run first, the less disruptive one on ties, and a one-line reason."""
    if not all(value >= 0 for value in astuple(outlook)):
        raise ValueError(f"{outlook}: give times that are not negative")
    full_s = _steps_s(outlook.steps_left, outlook.step_full_s)
    done = {
        Choice.STAY: _steps_s(outlook.steps_left, outlook.step_now_s),
        Choice.SWAP: math.inf if outlook.arrival_s > 0 else outlook.admit_s + full_s,
        Choice.SHRINK: _time_after_shrinking(outlook),
        Choice.WAIT: outlook.arrival_s + outlook.admit_s + full_s,
    }
    best = min(done, key=lambda choice: done[choice])
    if math.isinf(done[best]):
        raise ValueError(f"{outlook}: no way ends: no spare is coming, and too few members are left")
    others = ", ".join(f"{choice} {_format_seconds(done[choice])}" for choice in done if choice is not best)
    return best, f"{best}: {outlook.steps_left} steps are done in {_format_seconds(done[best])} ({others})"


def _time_after_shrinking(outlook: Outlook) -> float:
    """Time to finish without the spare, or with it from the first step boundary after its arrival."""
    alone = outlook.shrink_s + _steps_s(outlook.steps_left, outlook.step_shrunk_s)
    if math.isinf(alone) or math.isinf(outlook.arrival_s) or outlook.step_shrunk_s == 0:
        return alone
    before = min(math.ceil(max(outlook.arrival_s - outlook.shrink_s, 0.0) / outlook.step_shrunk_s), outlook.steps_left)
    rest = outlook.steps_left - before
    grown = outlook.shrink_s + before * outlook.step_shrunk_s + outlook.admit_s + _steps_s(rest, outlook.step_full_s)
    return min(alone, grown)


def _steps_s(count: int, step_s: float) -> float:
    """Duration of the steps; zero steps take no time, even if a step would take forever."""
    return count * step_s if count else 0.0


def _format_seconds(value: float) -> str:
    return "never" if math.isinf(value) else f"{value:.3g} s" if value < 1000 else f"{value:.0f} s"
