"""Sums up what one run of `elaswave doctor SCRIPT` has trained, over all its processes (pure)."""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median

from elaswave.base.grouping import grouped
from elaswave.integrations.trial.course import STEPS
from elaswave.integrations.trial.observers import Observation, Subject
from elaswave.integrations.trial.probe import Measurement

Series = Mapping[int, float]
"""Observed values by step. An evaluation has the step that it follows, or 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    rates: Series
    updates: Series  # root mean square, which is the same for replicas and for shards
    step_s: float
    peak_bytes: int
    device: str
    draws: bool
    world_size: int = 1
    first_weights: frozenset[str] = frozenset()  # digests, of each shard
    final_updates: int | None = None  # their number, if the script has come to its end
    plans: Mapping[str, Sequence[float]] = field(default_factory=dict)  # by `Subject`
    losses: Mapping[str, Series] = field(default_factory=dict)  # by name, as are the next
    evaluations: Mapping[str, Series] = field(default_factory=dict)
    logs_samples: bool = False  # its losses are of only one batch of each step


def training_of(
    measurements: Sequence[Measurement], observations: Sequence[Observation], *, has_ended: bool
) -> Training | None:
    """Sum up the measurements and observations of a run's processes. Return None without any measured step.

    After a fallback, only the second start counts. Optimizers that only try a few steps don't count.
    """
    measurements, observations = _of_compared_updates(measurements, observations)
    steps_per_optimizer = Counter((entry.pid, entry.series) for entry in measurements)
    # Keep the optimizers with more than half as many steps as the busiest one.
    of_main_optimizers = [
        entry
        for entry in measurements
        if 2 * steps_per_optimizer[entry.pid, entry.series] > max(steps_per_optimizer.values())
    ]
    counted = [entry for entry in of_main_optimizers if not entry.is_elastic] or of_main_optimizers
    if not counted:
        return None
    by_step = grouped((entry.step, entry) for entry in counted)
    steps = {step: entries for step, entries in sorted(by_step.items()) if len(entries) == len(by_step.get(1, ()))}
    has_no_seed = max(entry.seed for entry in counted) >= 1 << 32  # torch's own random seeds have 64 bits
    observed = _with_steps(observations, counted)
    first_rank = min((entry.rank for entry in observed), default=0)
    of_first_rank = [entry for entry in observed if entry.rank == first_rank]
    return Training(
        rates={step: max(entry.rate for entry in entries) for step, entries in steps.items()},
        updates={step: _root_mean_square(entries) for step, entries in steps.items()},
        step_s=median(entry.seconds for entry in counted),
        peak_bytes=max(entry.peak_bytes for entry in counted),
        device=counted[-1].device,
        world_size=min(entry.world_size for entry in counted),
        # Most steps must have used random numbers, as every loader draws one seed in each epoch anyway.
        draws=has_no_seed or 2 * sum(entry.has_drawn for entry in counted) > len(counted),
        first_weights=frozenset(entry.weights_digest for entry in by_step[1]),
        # a step is measured when the next one begins
        final_updates=max(by_step) + 1 if has_ended and STEPS not in by_step else None,
        plans=_plans(of_first_rank),
        losses=_series_by_name(_without_repeats([entry for entry in observed if entry.subject == Subject.LOSS])),
        evaluations=_series_by_name([entry for entry in of_first_rank if entry.subject == Subject.EVALUATION]),
        logs_samples=any(entry.is_sample for entry in observed),
    )


def _of_compared_updates(
    measurements: Sequence[Measurement], observations: Sequence[Observation]
) -> tuple[list[Measurement], list[Observation]]:
    """Keep what each process has recorded up to the end of its update number `STEPS`, the last that is compared.

    One run goes on to a checkpoint, beyond the place where the others stop.
    """
    ends_s = defaultdict[int, float](lambda: math.inf)
    for entry in measurements:
        if entry.step == STEPS:
            ends_s[entry.pid] = min(ends_s[entry.pid], entry.began_s + entry.seconds)
    return (
        [entry for entry in measurements if entry.began_s + entry.seconds <= ends_s[entry.pid]],
        [entry for entry in observations if entry.time_s <= ends_s[entry.pid]],
    )


def _root_mean_square(entries: Sequence[Measurement]) -> float:
    """Return the size of one step's update: the root mean square over the elements of all processes."""
    return math.sqrt(sum(entry.update_squares for entry in entries) / max(1, sum(entry.elements for entry in entries)))


def _with_steps(observations: Sequence[Observation], counted: Sequence[Measurement]) -> list[Observation]:
    """Return the observations of the counted processes, each with the optimizer step that it belongs to.

    A loss that is given to `backward` belongs to the next step of the optimizer.
    """
    by_series = grouped(((entry.pid, entry.series), entry) for entry in counted)
    step_times = dict[int, list[float]]()  # by process, of its busiest optimizer
    for entries in sorted(by_series.values(), key=len):
        last = entries[-1]
        step_times[last.pid] = [*(entry.began_s for entry in entries), last.began_s + last.seconds]

    def step_of(observation: Observation) -> int:
        """Return an observation's own step, or else count the optimizer steps before it; one more for a loss."""
        if observation.step is not None:
            return observation.step
        return bisect_right(step_times[observation.pid], observation.time_s) + (observation.subject == Subject.LOSS)

    return [replace(entry, step=step_of(entry)) for entry in observations if entry.pid in step_times]


def _without_repeats(losses: Sequence[Observation]) -> list[Observation]:
    """Drop repeated losses: an elastic job computes some batches twice, with the same bits."""
    return [*{(entry.pid, entry.name, entry.step, entry.value): entry for entry in losses}.values()]


def _plans(observations: Sequence[Observation]) -> dict[str, list[float]]:
    """Return the distinct planned numbers of updates, and of batches in an epoch, that were observed, by subject."""
    subjects = Subject.PLANNED_UPDATES, Subject.EPOCH_BATCHES
    distinct = dict.fromkeys((entry.subject, entry.value) for entry in observations if entry.subject in subjects)
    return grouped(distinct)


def _series_by_name(observations: Sequence[Observation]) -> dict[str, Series]:
    """Group observations by name, and combine them into one value for each of the compared steps."""
    groups = grouped(((entry.name, entry.step or 0), entry) for entry in observations)
    series = defaultdict[str, dict[int, float]](dict)
    for (name, step), entries in sorted(groups.items()):
        if step <= STEPS:
            series[name][step] = _combined(entries)
    return dict(series)


def _combined(entries: Sequence[Observation]) -> float:
    """Return the mean over all elements of the observations, however they were batched. Counts are added up."""
    elements = sum(entry.elements for entry in entries)
    if not elements:
        return sum(entry.value for entry in entries)
    return sum(entry.value * entry.elements for entry in entries) / elements
