"""Chooses the samples of each micro-batch, and loads them."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any

import torch

from elaswave.config import Config
from elaswave.engines.pipeline.data.dataset import Dataset, tasks_in
from elaswave.engines.pipeline.data.microbatch import SampleIds, in_dataset
from elaswave.engines.pipeline.data.read_ahead import Read, ReadAhead
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule, schedule_samples
from elaswave.engines.pipeline.data.torch_dataset import CollatedDataset, SeededLoading, SeedSample
from elaswave.engines.pipeline.losses.loss import count_elements
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import DataPosition

PROBES = 8  # samples that are inspected to find how many targets a sample has
Batch = tuple[Any, Any]
Split = Callable[[torch.Tensor], Batch]


def _next_token(rows: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Split (batch, sequence + 1) tokens into inputs, and targets shifted by one; each is (batch, sequence)."""
    return rows[:, :-1], rows[:, 1:]


class MicroBatches:
    """Chooses the samples of a micro-batch, and loads them."""

    def __init__(self, config: Config, dataset: Dataset) -> None:
        self._config = config
        self.read_from(dataset)

    def read_from(self, dataset: Dataset) -> None:
        """Load from this data set from now on; it begins with the samples of any earlier one."""
        self._dataset = dataset
        if not len(dataset):
            raise ConfigError("dataset", type(dataset).__name__, "has no samples; check that it finds its files")
        self._split: Split = getattr(dataset, "inputs_and_targets", _next_token)
        self._dataset_batch: Callable[[Sequence[int]], Batch] | None = getattr(dataset, "batch", None)
        self._work_of: Callable[[int], float] | None = getattr(dataset, "work", None)
        seeds_itself = isinstance(dataset, CollatedDataset)
        self._loading = SeededLoading(never=seeds_itself or getattr(dataset, "repeatable", False))
        self.ahead = ReadAhead(dataset)
        self._last_batch: tuple[Sequence[int], Batch] | None = None

    def forget(self) -> None:
        """Drop the samples that were loaded before the script has changed its data set."""
        self._last_batch = None
        self.ahead.forget()

    def work(self, ids: Sequence[int]) -> float:
        """Return a number proportional to the time that these samples take to compute; by default their count."""
        if self._work_of is None:
            return float(len(ids))
        return self.ahead.take(self._total_work, in_dataset(ids))

    def _total_work(self, ids: Sequence[int]) -> float:
        assert self._work_of is not None
        return float(sum(map(self._work_of, ids)))

    def reads(self, step: int, micro_batches: Iterable[tuple[int, bool]]) -> Iterator[tuple[Read[Any], SampleIds]]:
        """Yield (function, sample ids) for each read that a step will need, so that it can be prefetched.

        `micro_batches` has pairs of an index and whether this worker needs its data, for the first or the last layer.
        """
        for micro_batch, needs_batch in micro_batches if step < self.sample_schedule.awaited_step else ():
            if reads := [self._load] * needs_batch + [self._total_work] * (self._work_of is not None):
                ids = self.ids(step, micro_batch)
                yield from ((read, ids.in_dataset or ids) for read in reads)

    @cached_property
    def sample_schedule(self) -> SampleSchedule:
        """The samples of all steps: those of a new training, until a resumed one sets its own."""
        return schedule_samples(
            self._config, tasks_in(self._dataset), DataPosition(targets_per_sample=self.targets_per_sample)
        )

    @cached_property
    def targets_per_sample(self) -> int:
        """The assumed number of targets in a sample: the largest among a few samples, as they may differ.

        Losses are divided by this nominal count until the end of a step, when the true count is known.
        """
        probes = [0]  # samples that are stacked all have one shape
        if self._dataset_batch:
            probes = getattr(self._dataset, "probes", range(min(PROBES, len(self._dataset))))
        return max(1, *(count_elements(self._load([index])[1]) for index in probes))

    def ids(self, step: int, micro_batch: int) -> SampleIds:
        return self.sample_schedule.ids(step, micro_batch)

    def batch(self, ids: Sequence[int]) -> Batch:
        """Return the inputs and targets of these samples; the last batch is cached."""
        if self._last_batch is None or not _same_samples(self._last_batch[0], ids):
            self._last_batch = (ids, self.ahead.take(self._load, in_dataset(ids)))
        return self._last_batch[1]

    def first_batch(self) -> Batch:
        return self.batch(self.ids(1, 0))

    def _load(self, ids: Sequence[int]) -> Batch:
        return self._loading.load(ids, partial(self._make_batch, ids))

    def _make_batch(self, ids: Sequence[int], seed_sample: SeedSample) -> Batch:
        """Load and collate these samples into (inputs, targets), calling `seed_sample` before each is loaded."""
        if self._dataset_batch:
            seed_sample(0)
            return self._dataset_batch(ids)
        samples = []
        for position, index in enumerate(ids):
            seed_sample(position)
            samples.append(self._dataset.sample(index))
        try:
            rows = torch.stack(samples)
        except (RuntimeError, TypeError) as error:
            why = f"samples cannot be stacked: {error}; give it a method batch(ids) that returns (inputs, targets)"
            raise ConfigError("dataset", type(self._dataset).__name__, why) from error
        return self._split(rows)


def _same_samples(ids: Sequence[int], other: Sequence[int]) -> bool:
    """Return whether both lists name the same samples at the same position in the run, which seeds their loading."""
    return ids is other or (tuple(ids) == tuple(other) and getattr(ids, "first", 0) == getattr(other, "first", 0))
