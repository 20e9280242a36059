"""Compares what a script trains under elaswave and under torchrun, and says what can't be compared (pure).

Adam's updates hardly depend on the scale of the gradients, so there a wrong scale shows only in the losses.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter

from elaswave.integrations.doctor.training import Series, Training
from elaswave.integrations.trial.course import STEPS
from elaswave.integrations.trial.observers import Subject

RATE_TOLERANCE = 1e-6
TOLERANCE = 0.05  # weights are sampled, and 16-bit numbers round differently
REPEAT_TOLERANCE = 1e-3  # of the updates of two runs that have trained the same
DRAWS_FACTOR_MAX = 1.5  # by which other random numbers may change a mean
NO_SEED = "not comparable: they differ from run to run; set a seed before the model is made"
NO_LOSS = "none was compared: the script has given no loss to a framework's log or backward"
NO_EVALUATION = f"none was compared: no evaluation has logged, gathered or reduced a number in the first {STEPS} steps"
PLAN_REMARKS = {
    Subject.PLANNED_UPDATES: "as the framework plans them",
    Subject.EPOCH_BATCHES: "a rank's batches in an epoch; the script counts the epochs itself",
}

Pick = Callable[[Training], Series]


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the doctor's table: a subject, its value under torchrun (`stock`) and under elaswave (`ours`)."""

    what: str
    stock: str
    ours: str
    remark: str = ""
    is_problem: bool = False
    is_compared: bool = True  # False: it leaves open whether the runs agree


@dataclass(frozen=True, slots=True, kw_only=True)
class Trainings:
    """The trainings to compare: under torchrun (`stock`) and under elaswave (`ours`).

    A further run of either kind tells what the script itself leaves to chance.
    """

    stock: Training
    ours: Training
    stock_again: Training | None = None
    ours_again: Training | None = None

    @property
    def has_unseeded_model(self) -> bool:
        """Whether two runs under torchrun have begun with different weights."""
        return self.stock_again is not None and self.stock_again.first_weights != self.stock.first_weights

    @property
    def is_repeatable(self) -> bool:
        """Whether two runs under torchrun are known to make the same updates."""
        again = self.stock_again
        return again is not None and _first_difference(self.stock.updates, again.updates, REPEAT_TOLERANCE) is None

    @property
    def excuse(self) -> str:
        """The reason why small differences between the runs are to be expected; empty if there is none."""
        if self.has_unseeded_model:
            return "the model has no seed"
        if self.stock.draws or (self.stock_again is not None and not self.is_repeatable):
            return "the script shuffles or draws random numbers"
        return ""


def needs_second_stock_run(stock: Training, ours: Training) -> bool:
    """Return whether the runs differ, so that a second run under torchrun must show what is left to chance.

    Different first weights count as a difference, though they may be the same weights in other shards.
    """
    rows = _rows_of_values(Trainings(stock=stock, ours=ours))
    return stock.first_weights != ours.first_weights or any(row.is_problem for row in rows)


def compared_rows(runs: Trainings) -> Iterator[Row]:
    """Yield the table's rows that compare torchrun with elaswave: updates, learning rate, losses and evaluations."""
    if runs.has_unseeded_model:
        yield Row("first weights", "random", "random", NO_SEED, is_compared=False)
    yield _number_of_updates(runs.stock, runs.ours)
    yield replace(_step_by_step(runs.stock.rates, runs.ours.rates, RATE_TOLERANCE), what="learning rate")
    yield from _rows_of_values(runs)


def _rows_of_values(runs: Trainings) -> Iterator[Row]:
    """Yield the rows for the values that chance may change: the size of an update, losses and evaluations."""
    yield replace(_compared(runs, attrgetter("updates"), runs.excuse), what="size of an update")
    yield _worst_row("logged losses", dict(_losses(runs)), NO_LOSS)
    yield _worst_row("evaluation", dict(_evaluations(runs)), NO_EVALUATION)


def _number_of_updates(stock: Training, ours: Training) -> Row:
    """Compare the numbers of updates under torchrun (`stock`) and under elaswave (`ours`).

    They are counted if a run has ended, or else taken from what the framework plans.
    """
    what = "number of updates"
    counts = stock.final_updates, ours.final_updates
    if counts != (None, None):
        shown = [f"more than {STEPS}" if count is None else str(count) for count in counts]
        return _exact_comparison_row(what, shown[0], shown[1], "counted until the script's end")
    for subject, remark in PLAN_REMARKS.items():
        if subject in stock.plans and subject in ours.plans:
            shown = [", ".join(f"{count:.0f}" for count in run.plans[subject]) for run in (stock, ours)]
            return _exact_comparison_row(what, shown[0], shown[1], remark)
    return Row(what, "-", "-", "not compared: neither a framework nor a prepared loader tells it", is_compared=False)


def _exact_comparison_row(what: str, stock: str, ours: str, remark: str) -> Row:
    """Return a row for two values that must be equal: under torchrun (`stock`) and under elaswave (`ours`)."""
    return Row(what, stock, ours, f"{'agrees' if stock == ours else 'DIFFERS'}: {remark}", is_problem=stock != ours)


def _losses(runs: Trainings) -> Iterator[tuple[str, Row]]:
    """Yield the name of each logged loss, and a row that compares it between torchrun and elaswave."""
    excuse = runs.excuse or ("torchrun logs only the last batch of a step" if runs.stock.logs_samples else "")
    for name in runs.stock.losses:
        yield name, _compare_reported_metric(runs, partial(_loss_of, name), excuse)


def _loss_of(name: str, training: Training) -> Series:
    return training.losses.get(name, {})


def _evaluations(runs: Trainings) -> Iterator[tuple[str, Row]]:
    """Yield a name and a comparison row for each evaluated number, at each step on its own."""
    for name, series in runs.stock.evaluations.items():
        for step in series:
            row = _compare_reported_metric(runs, partial(_evaluation_of, name, step), runs.excuse, has_steps=False)
            yield f"{name} after step {step}" if step else f"{name} before step 1", row


def _evaluation_of(name: str, step: int, training: Training) -> Series:
    """Return the evaluated number `name` at one step as a series of one value; empty if the training lacks it."""
    series = training.evaluations.get(name, {})
    return {step: series[step]} if step in series else {}


def _worst_row(what: str, rows: Mapping[str, Row], without_rows: str) -> Row:
    """Sum up the rows of many named numbers in one row, which shows the worst result.

    Without any rows, its remark is `without_rows`.
    """
    if not rows:
        return Row(what, "-", "-", without_rows, is_compared=False)
    name, row = min(rows.items(), key=lambda item: _severity_key(item[1]))
    num_with_same_result = sum(_severity_key(other) == _severity_key(row) for other in rows.values())
    others = f" ({num_with_same_result} of {len(rows)} numbers)" if len(rows) > 1 else ""
    return replace(row, what=what, remark=f"{name}: {row.remark}{others}")


def _severity_key(row: Row) -> tuple[bool, bool, bool]:
    """Return a sort key that puts the worst row first: problems, then uncompared rows, then rough agreement."""
    return not row.is_problem, row.is_compared, row.remark.startswith("agrees")


def _compare_reported_metric(runs: Trainings, pick: Pick, excuse: str, *, has_steps: bool = True) -> Row:
    """Compare a number that the script reports, and call it not comparable if chance may explain a difference.

    A number that the script has chosen may be anything, such as a time or the share of rare hits. The arguments are as
    for `_compared`.
    """
    stock = pick(runs.stock)
    row = _compared(runs, pick, excuse, has_steps=has_steps)
    if not row.is_problem or not _has_finite_counterparts(stock, pick(runs.ours)):
        return row
    if runs.stock_again and runs.is_repeatable and _first_difference(stock, pick(runs.stock_again)) is not None:
        return _not_comparable(row, "it differs between two runs under torchrun that train the same")
    if excuse and min(stock.values()) <= 0 <= max(stock.values()):
        return _not_comparable(row, f"no factor bounds a number around zero, and {excuse}")
    return row


def _compared(runs: Trainings, pick: Pick, excuse: str, *, has_steps: bool = True) -> Row:
    """Compare a series between torchrun and elaswave: step by step or, if chance explains a difference, by its mean.

    Other samples and other dropout change each step, but change the mean of all steps far less than a wrong scale does.

    Args:
        pick: takes the series from a training.
        excuse: why small differences are to be expected; empty if they are not.
        has_steps: false for a single value, whose remark names no steps.
    """
    stock = pick(runs.stock)
    ours = pick(runs.ours)
    row = _step_by_step(stock, ours, TOLERANCE, has_steps=has_steps)
    if not (row.is_problem and excuse and _has_finite_counterparts(stock, ours)):
        return row
    steps = _common_steps(stock, ours)
    expected = _mean(stock, steps)
    value = _mean(ours, steps)
    row = Row("", f"{expected:.3g}", f"{value:.3g}")
    mean = f" in the mean of {len(steps)} steps" if has_steps else ""
    if expected and 1 / DRAWS_FACTOR_MAX <= value / expected <= DRAWS_FACTOR_MAX:
        return replace(row, remark=f"within a factor of {DRAWS_FACTOR_MAX}{mean}, as {excuse}")
    if runs.has_unseeded_model and not _is_steady(runs, pick):
        return _not_comparable(row, excuse)
    return replace(row, remark=f"DIFFERS{mean}", is_problem=True)


def _is_steady(runs: Trainings, pick: Pick) -> bool:
    """Return whether the mean of the series that `pick` selects is comparable although the model has no seed.

    It is if a second run, with other first weights, hardly changes the mean, both under torchrun and under elaswave.
    One pair of runs would too often agree by chance.
    """
    for run, again in ((runs.stock, runs.stock_again), (runs.ours, runs.ours_again)):
        if again is None or not (steps := _common_steps(pick(run), pick(again))):
            return False
        if not _is_close(_mean(pick(run), steps), _mean(pick(again), steps), TOLERANCE):
            return False
    return True


def _not_comparable(row: Row, why: str) -> Row:
    return replace(row, remark=f"not comparable: {why}", is_problem=False, is_compared=False)


def _step_by_step(stock: Series, ours: Series, tolerance: float, *, has_steps: bool = True) -> Row:
    """Compare two series in their common steps. The row shows the first step that differs, or else the last one.

    `stock` is from the run under torchrun, and `ours` from that under elaswave.
    """
    steps = _common_steps(stock, ours)
    if not steps:
        return Row("", f"{stock[min(stock)]:.3g}", "-", "DIFFERS, as only torchrun has it", is_problem=True)
    differing = _first_difference(stock, ours, tolerance)
    step = steps[-1] if differing is None else differing
    row = partial(Row, "", f"{stock[step]:.3g}", f"{ours[step]:.3g}")
    if differing is None:
        return row(f"agrees in {len(steps)} steps" if has_steps else "agrees")
    return row(f"DIFFERS in step {step}" if has_steps else "DIFFERS", is_problem=True)


def _common_steps(stock: Series, ours: Series) -> Sequence[int]:
    return sorted(stock.keys() & ours.keys())


def _first_difference(stock: Series, ours: Series, tolerance: float = TOLERANCE) -> int | None:
    steps = _common_steps(stock, ours)
    return next((step for step in steps if not _is_close(stock[step], ours[step], tolerance)), None)


def _is_close(expected: float, value: float, tolerance: float) -> bool:
    return math.isclose(expected, value, rel_tol=tolerance) or (math.isnan(expected) and math.isnan(value))


def _has_finite_counterparts(stock: Series, ours: Series) -> bool:
    """Return whether two series have steps in common, and only finite values in those.

    `stock` is from the run under torchrun, and `ours` from that under elaswave.
    """
    steps = _common_steps(stock, ours)
    return bool(steps) and all(math.isfinite(stock[step]) and math.isfinite(ours[step]) for step in steps)


def _mean(series: Series, steps: Iterable[int]) -> float:
    values = [series[step] for step in steps]
    return sum(values) / len(values)
