"""The steps of a run: that no micro-batch was lost or counted twice, and their speed."""

import heapq
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from statistics import median
from typing import TYPE_CHECKING, Any

from elaswave.base.grouping import grouped
from elaswave.config import LOOP_MODEL_NAME
from elaswave.reports.history import History
from elaswave.run.event_fields import Commit
from elaswave.run.event_reading import as_mapping

if TYPE_CHECKING:
    from elaswave.reports.compaction import CompactedSteps

# one wrong number in a file must not exhaust the memory
GAPS_MAX = 1000
MICRO_BATCHES_MAX = 1 << 20
PART_STEPS = 1 << 14  # compacted steps that are turned into Python's values at a time

StepResult = tuple[int, float | None, str | None]
"""A step's number, loss and digest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommittedStep:
    step: int
    t: float  # when its last rank committed, wall seconds
    epoch: int  # newest view in which a rank committed it
    loss: float | None  # of the lowest rank; `do_ranks_agree` says whether all ranks have the same bits
    digest: str | None
    do_ranks_agree: bool
    tokens: int
    micro_batches: int
    duplicates: tuple[int, ...]  # micro-batch ids that several ranks counted, or that the step does not have
    missing: tuple[int, ...]  # micro-batch ids that no rank counted
    unconfirmed: tuple[int, ...]  # in the sum, but in no event: a member died between the vote and its commit
    attempts: int  # views in which somebody committed it; more than one after a fault in the middle of a commit


@dataclass(frozen=True, slots=True, kw_only=True)
class Ledger:
    """The committed steps of a run, with the samples that were trained, lost or counted twice."""

    steps: tuple[CommittedStep, ...]  # without compacted ones, which are never the first or the last
    compacted: CompactedSteps | None = None
    gaps: tuple[int, ...]  # steps between the first and the last that no rank committed; the first `GAPS_MAX` of them
    num_gaps: int  # their number
    samples_per_micro_batch: int  # 1 if the config is unknown; then samples are micro-batches
    micro_batches_per_step: int | None
    unit: str = "samples"  # "samples", or "batches" in a loop written by the user, whose batches may differ in size

    @property
    def num_steps(self) -> int:
        return len(self.steps) + (self.compacted.count if self.compacted else 0)

    def results(self) -> Iterator[StepResult]:
        """Return an iterator over the number, loss and digest of every step, in order."""
        compacted = chain.from_iterable(self.compacted.parts(PART_STEPS) if self.compacted else ())
        return heapq.merge(((step.step, step.loss, step.digest) for step in self.steps), compacted)

    @property
    def samples(self) -> int:
        compacted = self.compacted.micro_batches if self.compacted else 0
        return self.samples_per_micro_batch * (compacted + sum(step.micro_batches for step in self.steps))

    @property
    def duplicate_samples(self) -> int:
        return self.samples_per_micro_batch * sum(len(step.duplicates) for step in self.steps)

    @property
    def samples_lost(self) -> int:
        """Samples that were never trained, including those of missing steps."""
        missing = sum(len(step.missing) for step in self.steps)
        return self.samples_per_micro_batch * (missing + self.num_gaps * (self.micro_batches_per_step or 0))

    @property
    def unconfirmed_samples(self) -> int:
        """Samples that were trained, but whose worker died before it could record them."""
        return self.samples_per_micro_batch * sum(len(step.unconfirmed) for step in self.steps)

    @property
    def disagreements(self) -> tuple[int, ...]:
        """The numbers of the steps for which ranks have recorded different losses or digests."""
        return tuple(step.step for step in self.steps if not step.do_ranks_agree)


def micro_batches_per_step(config: Mapping[str, Any]) -> int | None:
    """Return the micro-batches of a step by a run's stored config; None if that is missing or implausible."""
    size, batch = (as_mapping(config.get("training")).get(key) for key in ("micro_batch_size", "train_batch_size"))
    expected = batch // size if isinstance(size, int) and isinstance(batch, int) and size > 0 else None
    return expected if expected is not None and expected <= MICRO_BATCHES_MAX else None


def ledger(history: History) -> Ledger:
    """Account for every step of a run from its commits, to show which samples were trained, lost or counted twice."""
    size = history.setting("training", "micro_batch_size")
    expected = micro_batches_per_step(history.config)
    groups = grouped((commit.step, commit) for commit in history.commits)
    numbers = range(min(groups), max(groups) + 1) if groups else range(0)
    compacted = history.compacted
    gaps = (number for number in numbers if number not in groups and not (compacted and compacted.has(number)))
    num_gaps = numbers.stop - numbers.start - len(groups) - (compacted.count if compacted else 0)
    return Ledger(
        steps=tuple(_committed_step(history, number, commits, expected) for number, commits in sorted(groups.items())),
        compacted=compacted,
        gaps=tuple(islice(gaps, min(num_gaps, GAPS_MAX))),
        num_gaps=num_gaps,
        samples_per_micro_batch=size if isinstance(size, int) else 1,
        micro_batches_per_step=expected,
        unit="batches" if history.setting("model", "name") == LOOP_MODEL_NAME else "samples",
    )


def _committed_step(
    history: History, step_number: int, commits: Sequence[Commit], expected: int | None
) -> CommittedStep:
    """Combine all commits of step `step_number`, and find its duplicate, missing and unconfirmed micro-batches.

    `expected` is the number of micro-batches in a usual step. An unconfirmed one is in the sum, but its worker died
    before it could record that.
    """
    expected = _micro_batches_of(commits, expected)
    final_commits = _final_attempt(commits, expected)
    counts = Counter(micro_batch for commit in final_commits for micro_batch in commit.micro_batches)
    expected_ids = set(counts) if expected is None else set(range(expected))
    absent = tuple(sorted(expected_ids - counts.keys()))
    is_counted_by_vote = expected is not None and any(commit.counted == expected for commit in final_commits)
    has_member_without_commit = (
        bool(absent) and not is_counted_by_vote and _has_member_without_commit(history, step_number, final_commits)
    )
    first = _of_lowest_rank(final_commits)
    return CommittedStep(
        step=step_number,
        t=max(commit.t for commit in final_commits),
        epoch=max(commit.epoch for commit in final_commits),
        loss=first.loss,
        digest=first.digest,
        do_ranks_agree=len({(loss_bits(commit.loss), commit.digest) for commit in final_commits}) == 1,
        tokens=max(commit.tokens for commit in final_commits),
        micro_batches=len(expected_ids & counts.keys())
        + (len(absent) if is_counted_by_vote or has_member_without_commit else 0),
        duplicates=tuple(
            sorted(micro_batch for micro_batch, count in counts.items() if count > 1 or micro_batch not in expected_ids)
        ),
        missing=() if is_counted_by_vote or has_member_without_commit else absent,
        unconfirmed=absent if has_member_without_commit else (),
        attempts=len({commit.epoch for commit in commits}),
    )


def result_of(commits: Sequence[Commit], expected: int | None) -> StepResult:
    """Return what a ledger gives for the step of these commits; a usual step has `expected` micro-batches."""
    first = _of_lowest_rank(_final_attempt(commits, _micro_batches_of(commits, expected)))
    return first.step, first.loss, first.digest


def _micro_batches_of(commits: Sequence[Commit], usual: int | None) -> int | None:
    return next((commit.of for commit in commits if commit.of is not None), usual)


def _of_lowest_rank(commits: Sequence[Commit]) -> Commit:
    return min(commits, key=lambda commit: (commit.rank, commit.t))


def loss_bits(loss: float | None) -> str | None:
    """Return a text that identifies the bits of a loss, also of NaN and signed zero."""
    return None if loss is None else loss.hex()


def _final_attempt(commits: Sequence[Commit], expected: int | None) -> list[Commit]:
    """Return those commits of a step that count, one for each worker.

    When the newest view's ranks account for the whole step, the step was replayed there and earlier commits were
    rolled back. Otherwise one attempt was finished over two views, and a rank's newest commit counts.
    """
    newest_epoch = max(commit.epoch for commit in commits)
    newest = _newest_by_worker(commit for commit in commits if commit.epoch == newest_epoch)
    ids = {micro_batch for commit in newest for micro_batch in commit.micro_batches}
    all_ids = {micro_batch for commit in commits for micro_batch in commit.micro_batches}
    is_complete = len(ids) >= expected if expected is not None else ids >= all_ids
    return newest if is_complete else _newest_by_worker(commits)


def _newest_by_worker(commits: Iterable[Commit]) -> list[Commit]:
    return list(
        {commit.worker_id: commit for commit in sorted(commits, key=lambda commit: (commit.epoch, commit.t))}.values()
    )


def _has_member_without_commit(history: History, step_number: int, final_commits: Sequence[Commit]) -> bool:
    """Return whether a member of the view in which a step was computed has not reported the step.

    That is the oldest view in which a rank committed it, or the one before a recovery that found it complete.
    """
    epoch = min(commit.epoch for commit in final_commits)
    if any(recovered.epoch == epoch and recovered.step >= step_number for recovered in history.recovered):
        epoch = max((view.epoch for view in history.views if view.epoch < epoch), default=epoch)
    view = history.view_at(epoch)
    return view is not None and not view.worker_ids() <= {commit.worker_id for commit in final_commits}


RATE_STEPS = 20  # steps on each side of a change whose median rate is compared


@dataclass(frozen=True, slots=True, kw_only=True)
class Rate:
    """Tokens per second of one step, measured from the commit before to its own."""

    step: int
    t: float
    epoch: int
    seconds: float
    tokens_per_s: float

    @property
    def per_s(self) -> float:
        """The step's rate in tokens per second, or in steps per second where no tokens are reported."""
        return self.tokens_per_s or 1 / self.seconds


def rates(steps: Sequence[CommittedStep]) -> tuple[Rate, ...]:
    """Return the duration and rate of each step that directly follows another of `steps`."""
    return tuple(
        Rate(step=step.step, t=step.t, epoch=step.epoch, seconds=seconds, tokens_per_s=step.tokens / seconds)
        for before, step in pairwise(steps)
        if step.step == before.step + 1 and (seconds := step.t - before.t) > 0
    )


def median_rate_by_epoch(measured: Sequence[Rate]) -> Mapping[int, float]:
    """Return the median tokens per second in each view, without its first step, which bears the change's cost."""
    by_epoch = grouped((rate.epoch, rate.tokens_per_s) for rate in measured)
    return {epoch: median(values[1:]) for epoch, values in by_epoch.items() if len(values) > 1}


def rate_around(measured: Sequence[Rate], epoch: int) -> tuple[float | None, float | None]:
    """Return the median tokens per second in the last steps before a view, and in the first full steps in it."""
    index = bisect_left(measured, epoch, key=lambda rate: rate.epoch)
    before = measured[max(0, index - RATE_STEPS) : index]
    rates_before = [rate.tokens_per_s for rate in before if rate.epoch == before[-1].epoch]
    rates_after = [rate.tokens_per_s for rate in measured[index + 1 : index + 1 + RATE_STEPS] if rate.epoch == epoch]
    return (median(rates_before) if rates_before else None, median(rates_after) if rates_after else None)
