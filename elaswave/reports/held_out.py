"""Formats the results on held-out data.

The last result stands beside the best one. If the last result is the best, it stands beside the first.
"""

from collections.abc import Sequence

from elaswave.base.grouping import grouped
from elaswave.run.event_fields import HeldOut


def loss_text(result: HeldOut) -> str:
    return "not finite" if result.loss is None else f"{result.loss:.4f}"


def accuracy_text(result: HeldOut) -> str:
    return "-" if result.accuracy is None else f"{100 * result.accuracy:.1f} %"


def perplexity_text(result: HeldOut) -> str:
    if result.perplexity is None:
        return "-"
    return f"{result.perplexity:,.2f}" if result.perplexity < 1e9 else f"{result.perplexity:.2e}"


def _scores(result: HeldOut) -> str:
    scores = {"loss": loss_text(result), "perplexity": perplexity_text(result), "accuracy": accuracy_text(result)}
    return ", ".join(f"{name} {text}" for name, text in scores.items() if text != "-")


def _when(result: HeldOut) -> str:
    return f"after step {result.step}" if result.step else "before training"


def held_out_line(result: HeldOut) -> str:
    return f"held-out {result.name} {_when(result)}: {_scores(result)} ({result.samples:,} samples)"


def by_set(results: Sequence[HeldOut]) -> dict[str, list[HeldOut]]:
    """Group evaluation results by the name of their held-out set."""
    return grouped((result.name, result) for result in results)


def held_out_summary(series: Sequence[HeldOut]) -> str:
    """Describe a set's last result beside its best one, which shows what was forgotten, or else beside its first."""
    last = series[-1]
    text = f"{last.name}: {_scores(last)} {_when(last)}"
    best = min(reversed(series), key=_badness)
    other = series[0] if best is last else best
    if other is last:
        return text
    score = loss_text(other) + ("" if other.accuracy is None else f", {accuracy_text(other)}")
    return f"{text} ({'best: ' * (other is best)}{score} {_when(other)})"


def _badness(result: HeldOut) -> float:
    """Return a sort key that puts the best evaluation first: by accuracy for a classifier, or else by loss."""
    if result.accuracy is not None and result.perplexity is None:
        return -result.accuracy
    return float("inf") if result.loss is None else result.loss
