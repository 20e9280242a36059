"""Whether a step's result depends on what a framework's collectives return in its batches.

A worker that imitates ranks computes their batches one after another, so a collective in a batch can't reach the
others: they all seem to have this batch's value. That is harmless for a metric, but not for a loss. So when a batch
makes a new call, the step is computed once more with other values for the other ranks, and the results are compared.
"""

import math
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from elaswave.errors import ConfigError
from elaswave.launch.exit_report import this_worker

TOLERANCE = 1e-4  # of a loss, where kernels don't repeat their bits
DEPENDS = (
    "returns values of other ranks that the gradients depend on, but an elastic job computes each batch alone; "
    "see docs/collectives.md"
)


class Outcome(NamedTuple):
    """What a pass over the batches has computed: each one's loss, and the largest gradient of each parameter."""

    losses: Sequence[float]
    largest: Sequence[float]

    def equals(self, other: "Outcome", *, is_exact: bool) -> bool:
        if not is_exact:
            return all(_is_close(*pair, TOLERANCE) for pair in zip(self.losses, other.losses, strict=True))
        pairs = zip([*self.losses, *self.largest], [*other.losses, *other.largest], strict=True)
        return all(_is_close(*pair, 0.0) for pair in pairs)


def _is_close(first: float, second: float, tolerance: float) -> bool:
    return math.isclose(first, second, rel_tol=tolerance) or (math.isnan(first) and math.isnan(second))


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """Attributes:
    plain: the outcome without other values.
    suspects: the calls in question.
    altered: those of them that return other values in the next pass.
    is_guilty: the outcome depends on one of the suspects, which is found by halving.
    """

    plain: Outcome
    suspects: tuple[str, ...]
    altered: tuple[str, ...]
    is_guilty: bool = False

    def after(self, *, is_same: bool) -> "Trial | None":
        """None if all suspects are harmless. Raises ConfigError for the one that isn't."""
        if is_same and not self.is_guilty:
            return None
        suspects = tuple(call for call in self.suspects if (call in self.altered) != is_same)
        if len(suspects) == 1:
            raise ConfigError("a collective", suspects[0], DEPENDS)
        return replace(self, suspects=suspects, altered=suspects[: len(suspects) // 2], is_guilty=True)


class Probe:
    """One worker's part. All decide alike, from the reports of a pass.

    Attributes:
        has_called: the present batch has made a collective.
    """

    def __init__(self) -> None:
        self.has_called = False
        self._harmless = set[int]()
        self._new_calls = set[str]()
        self._trial: Trial | None = None

    def begin_step(self, number: int) -> None:
        """A loss may begin to use a value after a warm-up, so all calls are probed again, ever more rarely."""
        self._set_trial(None)
        if number.bit_count() == 1 and number.bit_length() % 2:
            self._harmless.clear()

    def alters(self, call: str) -> bool:
        """A batch makes this call; returns whether it gets other values for the other ranks."""
        self.has_called = True
        if not self.is_harmless(call):
            self._new_calls.add(call)
        if self._trial is None or call not in self._trial.altered:
            return False
        this_worker.probed_call = call
        return True

    def is_harmless(self, call: str) -> bool:
        return _key_of(call) in self._harmless

    def report(self) -> list[Any] | None:
        """New workers learn from the others which calls are harmless."""
        report = [self._trial is not None, sorted(self._new_calls), sorted(self._harmless)]
        return report if any(report) else None

    def is_needed(self, reports: Sequence[Any]) -> bool:
        """Whether the pass must not count. Then call `review`, once all have agreed on that."""
        self._harmless.update(key for _, _, keys in filter(None, reports) for key in keys)
        self._new_calls = {call for call in self._new_calls if not self.is_harmless(call)}
        return any(report and report[0] for report in reports) or bool(self._unprobed(reports))

    def review(self, reports: Sequence[Any], outcome: Outcome, *, is_exact: bool) -> None:
        were_on_trial = [bool(report and report[0]) for report in reports]
        if not any(were_on_trial):
            calls = self._unprobed(reports)
            self._set_trial(Trial(plain=outcome, suspects=calls, altered=calls))
            return
        trial = self._trial
        self._set_trial(None)
        if trial is None or not all(were_on_trial):  # a standby has come in between, so all begin again
            return
        self._set_trial(trial.after(is_same=outcome.equals(trial.plain, is_exact=is_exact)))
        if self._trial is None:
            self._harmless.update(map(_key_of, trial.suspects))

    def _unprobed(self, reports: Sequence[Any]) -> tuple[str, ...]:
        calls = {call for _, new_calls, _ in filter(None, reports) for call in new_calls}
        return tuple(sorted(call for call in calls if not self.is_harmless(call)))

    def _set_trial(self, trial: Trial | None) -> None:
        self._trial = trial
        this_worker.probed_call = ""


def outcome_of(results: Mapping[int, Mapping[str, Any]], largest: Sequence[float]) -> Outcome:
    return Outcome([result["weight"] * result["logged"].get("loss", math.inf) for result in results.values()], largest)


def _key_of(call: str) -> int:
    return zlib.crc32(call.encode(errors="replace"))
