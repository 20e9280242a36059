"""Whether two runs are equal, step by step and bit by bit."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from elaswave.config import settings_in
from elaswave.reports.history import History
from elaswave.reports.steps import CommittedStep, ledger, loss_bits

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


def compare(a: History, b: History) -> Comparison:
    """Compare two runs by the settings that decide their bits, and by the loss and digest of each step."""
    steps_a = {step.step: step for step in ledger(a).steps}
    steps_b = {step.step: step for step in ledger(b).steps}
    common = sorted(steps_a.keys() & steps_b.keys())
    last = max(steps_a, default=0), max(steps_b, default=0)
    differing = _differing_settings(a.config, b.config)
    settings = tuple(difference for difference in differing if difference.what not in RARELY_RELEVANT_SETTINGS)
    mismatches = {
        number: differences for number in common if (differences := _step_differences(steps_a[number], steps_b[number]))
    }
    first = min(mismatches, default=None)
    digests = sum(steps_a[number].digest is not None and steps_b[number].digest is not None for number in common)
    runs = (a, steps_a), (b, steps_b)
    resumed = [min(steps, default=0) for history, steps in runs if history.setting("checkpoint", "resume")]
    start = max(resumed, default=0)  # a resumed run lacks the steps before this one
    verdict = Verdict.DIFFERENT
    if settings or not common:
        verdict = Verdict.INCOMPARABLE
        reason = "the runs have different settings" if settings else "the runs have no step in common"
    elif first is not None:
        reason = f"step {first} differs"
    elif {number for number in steps_a.keys() ^ steps_b.keys() if number >= start}:
        reason = _unequal_lengths(common, last)
    else:
        verdict = Verdict.EQUAL
        by = "losses and parameters" if digests == len(common) else f"losses (and the state of {digests} steps)"
        reason = f"all {len(common)} steps are bitwise identical: {by}"
        reason += f"; one run resumes from a checkpoint and begins at step {start}" if start else ""
    return Comparison(
        verdict=verdict,
        equal_steps=len(common) - len(mismatches),
        common_steps=len(common),
        digests_compared=digests,
        first_mismatch_step=first,
        differences=settings or (() if first is None else (*mismatches[first], *differing)),
        last_steps=last,
        reason=reason,
    )


def _unequal_lengths(common: Sequence[int], last_steps: tuple[int, int]) -> str:
    """Describe two runs that are equal in their common steps, but don't have the same steps."""
    if last_steps[0] == last_steps[1] or len(common) != min(last_steps):
        return f"the {len(common)} steps that both runs have are identical, but one has steps that the other lacks"
    shorter, longer = ("first", "second") if last_steps[0] < last_steps[1] else ("second", "first")
    ends = f"the {shorter} run stopped there, the {longer} at step {max(last_steps)}"
    return f"the first {len(common)} steps are identical; {ends}"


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


def _step_differences(a: CommittedStep, b: CommittedStep) -> tuple[Difference, ...]:
    """Return how the loss and the state digest of the same step differ between two runs."""
    differences = []
    if loss_bits(a.loss) != loss_bits(b.loss):
        differences.append(Difference(what="loss", a=repr(a.loss), b=repr(b.loss)))
    if a.digest is not None and b.digest is not None and a.digest != b.digest:
        differences.append(Difference(what="digest", a=a.digest, b=b.digest))
    return tuple(differences)
