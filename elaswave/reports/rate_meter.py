"""Measures the present throughput of a run, and its goodput: the share of time that no membership change has cost."""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import batched, pairwise
from statistics import median
from typing import NamedTuple

RATE_STEPS = 8  # number of recent steps over which the rate of tokens, and that of the curves, is measured
USUAL_STEPS = 50  # number of recent steps whose median is the usual time of a step
SPACING_S = 1.0
SPACED_STEPS_MAX = 20  # the rate of steps is measured over so many such intervals, so that the time left is steady


class StepRecord(NamedTuple):
    t: float
    step: int
    epoch: int = 0
    tokens: int = 0
    is_slowed: bool = False  # by an injected fault


@dataclass(slots=True)
class RateMeter:
    """Measures a run's rates and goodput from the first commit of each step; of a long run, perhaps of some only."""

    samples_per_step: int = 0  # 0 if it isn't known
    _most_tokens: int = 0  # of any step
    # the last steps, all of one view
    _recent: deque[StepRecord] = field(default_factory=lambda: deque(maxlen=RATE_STEPS + 1))
    # steps at least `SPACING_S` apart
    _spaced_steps: deque[StepRecord] = field(default_factory=lambda: deque(maxlen=SPACED_STEPS_MAX))
    # between recent steps, apart for those that were slowed down
    _intervals_s: dict[bool, deque[float]] = field(
        default_factory=lambda: {is_slowed: deque(maxlen=USUAL_STEPS) for is_slowed in (False, True)}
    )
    _newest: StepRecord | None = None
    _first_t: float = 0.0
    _furthest: StepRecord | None = None
    _lost_s: float = 0.0

    def note_step(self, record: StepRecord) -> None:
        """Update the rates with a committed step, and count the time that a change of view has cost."""
        self._most_tokens = max(self._most_tokens, record.tokens)
        self._note_for_rates(record)
        furthest = self._furthest
        if furthest is None:
            self._first_t = record.t
        elif record.step <= furthest.step:
            return  # repeated after going back: the step that gets further accounts for the time
        elif record.epoch == furthest.epoch:
            self._intervals_s[record.is_slowed].append((record.t - furthest.t) / (record.step - furthest.step))
        else:
            usual_s = median(self._intervals_s[record.is_slowed] or self._intervals_s[not record.is_slowed] or [0.0])
            self._lost_s += max(0.0, record.t - furthest.t - (record.step - furthest.step) * usual_s)
        self._furthest = record

    def _note_for_rates(self, record: StepRecord) -> None:
        """Add a committed step to the recent ones from which the rates are measured.

        A view's rates hold until a later view has two steps, so that a change of members leaves no gap in them.
        """
        previous, self._newest = self._newest, record
        if previous is None or previous.epoch != record.epoch:
            return
        if not self._recent or self._recent[-1] is not previous:  # a new view: begin anew
            for records in (self._recent, self._spaced_steps):
                records.clear()
                records.append(previous)
        self._recent.append(record)
        if record.t - self._spaced_steps[-1].t >= SPACING_S:
            self._spaced_steps.append(record)

    @property
    def goodput(self) -> float | None:
        """The share of the time since the first step in which no change of members has held the training up."""
        if self._furthest is None or self._furthest.t <= self._first_t:
            return None
        return max(0.0, 1.0 - self._lost_s / (self._furthest.t - self._first_t))

    @property
    def tokens_per_s(self) -> float | None:
        """Tokens per second in the last few steps; None until a view has had two steps, or if none are reported."""
        if not self._recent or not self._recent[-1].tokens:
            return None
        seconds = self._recent[-1].t - self._recent[0].t
        tokens = sum(record.tokens * (record.step - before.step) for before, record in pairwise(self._recent))
        return tokens / seconds if seconds > 0 else None

    @property
    def steps_per_s(self) -> float | None:
        """Steps per second, over a longer time than `recent_rate`; None until two steps have had the same workers."""
        return _steps_per_s(self._spaced_steps[0], self._recent[-1]) if self._recent else None

    @property
    def recent_rate(self) -> float | None:
        """The rate of the last few steps, in tokens per second, or in steps where no tokens are reported."""
        return self.tokens_per_s or (_steps_per_s(self._recent[0], self._recent[-1]) if self._recent else None)

    @property
    def unit(self) -> str:
        """The name of what the rate counts: "steps", "tokens", or "samples" if each sample has only one target."""
        if not (self._newest and self._newest.tokens):
            return "steps"
        return "samples" if self._most_tokens <= self.samples_per_step else "tokens"

    def rate_text(self) -> str:
        """Return the rate with its unit as text; empty if it isn't known."""
        if (tokens_per_s := self.tokens_per_s) is not None:
            return f"{rate_number(tokens_per_s)} {self.unit}/s"
        return "" if (steps_per_s := self.steps_per_s) is None else steps_rate_text(steps_per_s)


def _steps_per_s(first: StepRecord, last: StepRecord) -> float | None:
    return (last.step - first.step) / (last.t - first.t) if last.t > first.t and last.step > first.step else None


def rate_number(rate: float) -> str:
    """Format a rate with three significant digits, or as a whole number if it rounds to 100 or more."""
    return f"{rate:,.0f}" if rate >= 99.95 else f"{rate:#.3g}"


def steps_rate_text(steps_per_s: float) -> str:
    return f"{steps_per_s:,.1f} steps/s" if steps_per_s >= 1 else f"{1 / steps_per_s:,.1f} s/step"


def downsample(points: Sequence[tuple[float, float]], points_max: int = 1200) -> list[tuple[float, float]]:
    """Return at most `points_max` points that still show every peak: the lowest and highest of each stretch."""
    if len(points) <= points_max:
        return list(points)
    size = math.ceil(2 * len(points) / points_max)
    kept: list[tuple[float, float]] = []
    for stretch in batched(points, size, strict=False):
        ends = {min(stretch, key=lambda point: point[1]), max(stretch, key=lambda point: point[1])}
        kept.extend(sorted(ends))
    return kept
