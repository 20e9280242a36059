"""What TRL's generating trainers log, combined over the batches of a step as TRL combines it over its processes.

Minima, maxima and deviations are those of all completions of the step. `entropy` and `kl` are weighted by tokens, and
other numbers are means over the batches.
"""

import math
import re
from collections import defaultdict, deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypedDict

import numpy as np
from torch.utils._pytree import tree_map

from elaswave.script.assigned import assigned
from elaswave.state import states

Metrics = dict[str, list[float]]
MINIMUM = re.compile(r"(completions/min_.*|clip_ratio/low_min|sampling/.*/min)")
MAXIMUM = re.compile(r"(completions/max_.*|clip_ratio/high_max|sampling/.*/max)")
DEVIATION = re.compile(r"(?P<reward>reward)_std|(?P<function>rewards/.*)/std")
WEIGHTED_BY_TOKENS = ("entropy", "kl")
TRUNCATED = "completions/clipped_ratio"


class BatchMetrics(TypedDict):
    metrics: Metrics
    completions: int  # the number of completions that were generated together
    tokens: int  # the number of tokens that the batch has trained on
    table: dict[str, Any]  # columns for `log_completions`


def take_metrics(lists: Metrics) -> Metrics:
    """Remove and return the metrics that a trainer has collected; the names stay, in their order."""
    taken = {name: list(map(float, values)) for name, values in lists.items() if values and name != "num_tokens"}
    lists.update({name: [] for name in lists})
    return taken


def add_metrics(lists: Metrics, more: Mapping[str, Sequence[float]]) -> None:
    for name, values in more.items():
        lists[name] = [*lists.get(name, ()), *values]


def combine(batches: Sequence[BatchMetrics]) -> Metrics:
    """Combine the metrics of batches that TRL's processes would have computed side by side."""
    combined = defaultdict[str, list[float]](list)
    for name in dict.fromkeys(name for batch in batches for name in batch["metrics"]):
        for index in range(max(len(batch["metrics"].get(name, ())) for batch in batches)):
            samples = [_sample_of(batch, index) for batch in batches if index < len(batch["metrics"].get(name, ()))]
            combined[name].append(_combine_samples(name, samples))
    return dict(combined)


class Sample(NamedTuple):
    """The metrics that a batch has logged at one time, by name."""

    numbers: dict[str, float]
    batch: BatchMetrics


def _sample_of(batch: BatchMetrics, index: int) -> Sample:
    """Return the value at `index` of each metric in a batch that has so many values."""
    return Sample({name: values[index] for name, values in batch["metrics"].items() if index < len(values)}, batch)


def _combine_samples(name: str, samples: Sequence[Sample]) -> float:
    """Combine the batches' values of one metric: as minimum, maximum, pooled deviation or weighted mean."""
    # A reward that applies to no prompt of a batch is NaN.
    samples = [sample for sample in samples if not math.isnan(sample.numbers[name])]
    if not samples:
        return math.nan
    weighted = [(sample.numbers[name], weight) for sample in samples if (weight := _weight(name, sample))]
    if not weighted:
        return 0.0
    if MINIMUM.fullmatch(name):
        return min(value for value, _ in weighted)
    if MAXIMUM.fullmatch(name):
        return max(value for value, _ in weighted)
    if match := DEVIATION.fullmatch(name):
        mean_name = match["reward"] or f"{match['function']}/mean"
        if all(mean_name in numbers for numbers, _ in samples):
            return _pooled_deviation(
                [(numbers[mean_name], numbers[name], batch["completions"]) for numbers, batch in samples]
            )
    return sum(value * weight for value, weight in weighted) / sum(weight for _, weight in weighted)


def _weight(name: str, sample: Sample) -> float:
    """Return the weight of a batch's value in the mean of the metric `name`.

    That is its tokens for entropy and KL, its share of finished completions for their lengths, and otherwise 1.
    """
    numbers, batch = sample
    if name.endswith("_terminated_length"):  # TRL says 0 where no completion has come to its end
        return 1 - numbers.get(TRUNCATED, 0.0)
    return batch["tokens"] if name in WEIGHTED_BY_TOKENS else 1


def _pooled_deviation(groups: Sequence[tuple[float, float, int]]) -> float:
    """Return the standard deviation of all samples, from the mean, deviation and size of each group."""
    total = sum(size for _, _, size in groups)
    overall_mean = sum(mean * size for mean, _, size in groups) / total
    squares = sum((size - 1) * deviation**2 + size * (mean - overall_mean) ** 2 for mean, deviation, size in groups)
    return math.sqrt(squares / max(1, total - 1))


# -- the table of completions ----------------------------------------------------------------------------------------


@contextmanager
def capturing_table(trainer: Any) -> Generator[dict[str, Any]]:
    """Yield a dict that afterwards has the completions which the trainer has logged in this context.

    It stays empty unless the trainer has `log_completions`.
    """
    table = dict[str, Any]()
    if not getattr(trainer, "log_completions", False):
        yield table
        return
    with assigned(trainer, _logs=_empty_like(trainer._logs)):
        yield table
        table |= portable(_as_lists(trainer._logs))


def show_tables(trainer: Any, tables: Sequence[Mapping[str, Any]]) -> None:
    """Replace the trainer's table for `log_completions` by the rows of these batches' tables, if they have any."""
    if tables := [table for table in tables if table]:
        trainer._logs = _empty_like(trainer._logs)
        for table in tables:
            rows = len(trainer._logs["prompt"])
            for name, column in table.items():
                if not isinstance(column, Mapping):
                    trainer._logs[name].extend(column)
                    continue
                for inner in {**trainer._logs[name], **column}:  # a reward function may log one in some batches only
                    values = trainer._logs[name].setdefault(inner, deque([None] * rows))
                    values.extend(column.get(inner, [None] * len(table["prompt"])))


def _empty_like(logs: Mapping[str, Any]) -> dict[str, Any]:
    return {name: defaultdict(deque) if isinstance(column, Mapping) else deque() for name, column in logs.items()}


def _as_lists(column: Any) -> Any:
    return {name: _as_lists(inner) for name, inner in column.items()} if isinstance(column, Mapping) else list(column)


def portable(cells: Any) -> Any:
    """Return a nested value with each leaf in a form that can be sent to other workers."""
    return tree_map(_portable, cells)


def _portable(cell: Any) -> Any:
    """Return a value in a form that can be sent to other workers: itself, an array, or its `repr`.

    Trackers take an image as an array, too.
    """
    if states.is_storable(cell):
        return cell
    return np.asarray(cell) if hasattr(cell, "__array_interface__") else repr(cell)
