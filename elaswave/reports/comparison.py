"""Whether two runs are equal, step by step and bit by bit."""

import heapq
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import groupby, repeat
from typing import Any, NamedTuple

from elaswave.config import settings_in
from elaswave.reports.history import History
from elaswave.reports.steps import StepResult, ledger, loss_bits
from elaswave.run.event_reading import as_mapping

BIT_DETERMINING_SECTIONS = (
    "model",
    "data",
    "training",
    "optimizer",
)  # sections that determine the bits of a run; others must not
RARELY_RELEVANT_SETTINGS = (
    "training.denormals",
    "training.device",
)  # only told when the bits differ, as they seldom matter


class Verdict(StrEnum):
    EQUAL = "equal"
    DIFFERENT = "different"
    INCOMPARABLE = "incomparable"


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    what: str
    a: str
    b: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    verdict: Verdict
    equal_steps: int  # steps in both with the same bits
    common_steps: int  # steps in both
    digests_compared: int  # common steps with a state digest in both runs; of others, only the loss is compared
    first_mismatch_step: int | None  # None when all common steps are equal
    differences: tuple[Difference, ...]  # settings that must be equal and are not, or the values of the first mismatch
    last_steps: tuple[int, int]  # newest step of each run
    reason: str  # in one line


class RunResults(NamedTuple):
    config: Mapping[str, Any]
    steps: Iterable[StepResult]  # in order


def compare(a: History, b: History) -> Comparison:
    return compare_results(*(RunResults(history.config, ledger(history).results()) for history in (a, b)))


@dataclass(slots=True)
class _Tally:
    """What the steps of two runs so far have in common."""

    common: int = 0
    equal: int = 0
    digests: int = 0
    first_steps: dict[int, int] = field(default_factory=dict)  # by the index of the run; also the next
    last_steps: dict[int, int] = field(default_factory=dict)
    last_unshared: int = -1  # the newest step that only one run has
    first_mismatch: int | None = None
    differences: tuple[Difference, ...] = ()  # of that step

    def add(self, step: int, results: Mapping[int, StepResult]) -> None:
        """Count a step, with its results by the index of the run."""
        for run in results:
            self.first_steps.setdefault(run, step)
            self.last_steps[run] = step
        if len(results) == 1:
            self.last_unshared = step
            return
        differences = _step_differences(results[0], results[1])
        self.common += 1
        self.equal += not differences
        self.digests += all(digest is not None for _, _, digest in results.values())
        if differences and self.first_mismatch is None:
            self.first_mismatch = step
            self.differences = differences


def compare_results(a: RunResults, b: RunResults) -> Comparison:
    """Compare two runs by the settings that decide their bits, and by the loss and digest of each step."""
    tally = _Tally()
    merged = heapq.merge(zip(repeat(0), a.steps), zip(repeat(1), b.steps), key=lambda entry: entry[1][0])
    for step, results in groupby(merged, lambda entry: entry[1][0]):
        tally.add(step, dict(results))
    last = tally.last_steps.get(0, 0), tally.last_steps.get(1, 0)
    differing = _differing_settings(a.config, b.config)
    settings = tuple(difference for difference in differing if difference.what not in RARELY_RELEVANT_SETTINGS)
    resumed = [index for index, run in enumerate((a, b)) if as_mapping(run.config.get("checkpoint")).get("resume")]
    start = max((tally.first_steps.get(index, 0) for index in resumed), default=0)  # such a run lacks earlier steps
    verdict = Verdict.DIFFERENT
    if settings or not tally.common:
        verdict = Verdict.INCOMPARABLE
        reason = "the runs have different settings" if settings else "the runs have no step in common"
    elif tally.first_mismatch is not None:
        reason = f"step {tally.first_mismatch} differs"
    elif tally.last_unshared >= start:
        reason = _unequal_lengths(tally.common, last)
    else:
        verdict = Verdict.EQUAL
        has_all = tally.digests == tally.common
        by = "losses and parameters" if has_all else f"losses (and the state of {tally.digests} steps)"
        reason = f"all {tally.common} steps are bitwise identical: {by}"
        reason += f"; one run resumes from a checkpoint and begins at step {start}" if start else ""
    return Comparison(
        verdict=verdict,
        equal_steps=tally.equal,
        common_steps=tally.common,
        digests_compared=tally.digests,
        first_mismatch_step=tally.first_mismatch,
        differences=settings or ((*tally.differences, *differing) if tally.differences else ()),
        last_steps=last,
        reason=reason,
    )


def _unequal_lengths(common: int, last_steps: tuple[int, int]) -> str:
    """Describe two runs that are equal in their `common` steps, but don't have the same steps."""
    if last_steps[0] == last_steps[1] or common != min(last_steps):
        return f"the {common} steps that both runs have are identical, but one has steps that the other lacks"
    shorter, longer = ("first", "second") if last_steps[0] < last_steps[1] else ("second", "first")
    ends = f"the {shorter} run stopped there, the {longer} at step {max(last_steps)}"
    return f"the first {common} steps are identical; {ends}"


def _differing_settings(a: Mapping[str, Any], b: Mapping[str, Any]) -> tuple[Difference, ...]:
    """Return the settings that decide a run's bits and differ between two stored configs; none if one is unknown."""
    if not a or not b:
        return ()
    left = settings_in(a)
    right = settings_in(b)
    return tuple(
        Difference(what=f"{section}.{key}", a=repr(left[section][key]), b=repr(right[section][key]))
        for section in BIT_DETERMINING_SECTIONS
        for key in sorted(left[section].keys() & right[section].keys())
        if left[section][key] != right[section][key]
    )


def _step_differences(a: StepResult, b: StepResult) -> tuple[Difference, ...]:
    """Return how the loss and the state digest of the same step differ between two runs."""
    _, loss_a, digest_a = a
    _, loss_b, digest_b = b
    differences = []
    if loss_bits(loss_a) != loss_bits(loss_b):
        differences.append(Difference(what="loss", a=repr(loss_a), b=repr(loss_b)))
    if digest_a is not None and digest_b is not None and digest_a != digest_b:
        differences.append(Difference(what="digest", a=digest_a, b=digest_b))
    return tuple(differences)
