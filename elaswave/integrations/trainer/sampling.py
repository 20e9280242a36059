"""Runs a Trainer's overridden `get_batch_samples` on each rank, with that rank's batches of a step.

All workers learn what it has changed, so that any of them can still compute any single batch.
"""

import copy
import math
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from accelerate.data_loader import DataLoaderStateMixin
from accelerate.utils import send_to_device

from elaswave.base.device_copies import copy_to_device, fetch
from elaswave.errors import NotElastic
from elaswave.integrations.interface import catching_up
from elaswave.integrations.interface.evaluation.rounds import BeforeWork, Rounds
from elaswave.integrations.trainer.attributes import mark_attributes, shadowed
from elaswave.integrations.trainer.generation import without_generation
from elaswave.integrations.trainer.steps import StepAbandoned, TrainerSteps, check_same_number
from elaswave.job import Job
from elaswave.script.data.batches import digest_with_objects
from elaswave.script.loop.steps.step import Step
from elaswave.state import states

METHODS = ("get_batch_samples", "_get_num_items_in_batch")
LABELS = ("labels", "shift_labels")  # whose items the Trainer counts
IGNORED = -100
UNSENDABLE = (
    "has put a value into a batch that other workers can't get",
    "use tensors, arrays, numbers, strings, and lists and dicts of them; or change batches in the data collator",
)


class RankSamples(NamedTuple):
    """The results and side effects of `get_batch_samples` on one rank.

    Attributes:
        edits: for each batch, its keys and the entries that have changed; or None and the batch if it is no mapping.
        items: the `num_items_in_batch` that it has returned.
        attributes: what it has assigned to the Trainer, where the rank's batches may read it.
    """

    edits: Sequence[tuple[Any, Any]]
    items: Any
    attributes: Mapping[str, Any]


class SampledSteps(TrainerSteps):
    """Steps of a Trainer whose script has its own way to take and count the batches of a step."""

    def __init__(self, trainer: Any, job: Job, workers: int) -> None:
        super().__init__(trainer, job, workers)
        self._by_rank = list[RankSamples]()
        self._own_rank = 0

    def sample(self, step: Step) -> None:
        """Run the script's `get_batch_samples` for all ranks, and keep the results; a replay leaves that out."""
        runtime = self._runtime
        if self._counts_tokens_ahead:
            self._counts = runtime.count_first(step, lambda batch: [None, self._tokens_ahead(batch)])
        with catching_up.unrecorded(self._job), without_generation():
            results = catching_up.logged(
                self._job, partial(self._sample_together, step), partial(self._sample_own, step)
            )
        self._by_rank = [RankSamples(*result) for result in (results or [])[:: self._group_size]]
        runtime.reseed(step)

    def _sample_together(self, step: Step) -> list[Any]:
        """Run `get_batch_samples` for every rank, shared among the workers, and return the results of all ranks."""
        sampling = _Sampling(self._trainer, self._runtime.load_ahead(step), step, self.ranks)
        rounds = Rounds(self._job)
        if (results := rounds.compute_next(sampling)) is None:
            raise StepAbandoned
        self._own_rank = rounds.own_rank
        return results

    def _sample_own(self, step: Step) -> None:
        """Run `get_batch_samples` in a replacement, for what it changes of that rank's variables."""
        sampling = _Sampling(self._trainer, self._runtime.load_ahead(step), step, self.ranks)
        Rounds(self._job).compute_own(sampling)
        self._own_rank = -1  # its batches get the attributes that the failed worker has assigned

    @contextmanager
    def _sampled(self, inputs: Any) -> Generator[tuple[Any, Any]]:
        """Yield the present batch as its rank has sampled it, and its `num_items_in_batch`."""
        if not self._by_rank:
            yield self._as_sampled(inputs)
            return
        accumulation_index, rank = divmod(self._runtime.batch_in_step, self.ranks)
        edits, items, attributes = self._by_rank[rank]
        items, attributes = copy_to_device([items, attributes], self._trainer.args.device)
        with shadowed(self._trainer, **({} if rank == self._own_rank else attributes)):
            yield _edited(inputs, *copy.deepcopy(edits[accumulation_index])), items


@dataclass(frozen=True, eq=False)
class _Sampling:
    """One step's calls of `get_batch_samples`, computed as a `Round`. `load` returns a batch by its number."""

    trainer: Any
    load: Callable[[int], Any]
    step: Step
    ranks: int

    def mark(self) -> Callable[[], None]:
        return mark_attributes(self.trainer)

    def compute(self, rank: int, before_work: BeforeWork) -> tuple[Any, ...]:
        """Call `get_batch_samples` on a rank's batches; return its edits, item count and assigned attributes."""
        trainer = self.trainer
        device = trainer.args.device
        num_batches = len(self.step.batches)
        numbers = range(rank, math.ceil(num_batches / self.ranks) * self.ranks, self.ranks)
        given = [send_to_device(copy.deepcopy(self.load(number)), device) for number in numbers]
        # Keeps the values alive, so that their ids aren't reused.
        entries = [dict(batch) if isinstance(batch, Mapping) else {} for batch in given]
        versions = [{key: _version_of(value) for key, value in batch.items()} for batch in entries]
        before = dict(vars(trainer))
        # At the start of a later epoch, a prepared loader still shows the end of the one before.
        self._show_end(self.step.epoch > 0 and self.step.batches.start == 0)
        with self._without_count_of_filler(has_filler=numbers[-1] >= num_batches):
            batches, items = trainer.get_batch_samples(self._as_loader_yields(given), len(given), device)
        check_same_number(batches, len(given))
        edits = [*map(_edit_of, batches, versions, strict=True)]
        if not states.is_storable([edits, items]):
            raise NotElastic("Trainer.get_batch_samples", type(trainer).__name__, *UNSENDABLE)
        assigned = {name: value for name, value in vars(trainer).items() if value is not before.get(name)}
        return fetch((edits, items, {name: value for name, value in assigned.items() if states.is_storable(value)}))

    def _as_loader_yields(self, batches: Sequence[Any]) -> Iterator[Any]:
        """Yield the batches, and set `end_of_dataloader` at the epoch's last one, as a prepared loader does."""
        for number, batch in enumerate(batches, 1):
            self._show_end(self.step.ends_epoch and number == len(batches))
            yield batch

    def _show_end(self, has_ended: bool) -> None:
        if isinstance(loader := self.trainer.callback_handler.train_dataloader, DataLoaderStateMixin):
            loader.end_of_dataloader = has_ended

    def _without_count_of_filler(self, *, has_filler: bool) -> AbstractContextManager[None]:
        """Return a context in which `num_items_in_batch` ignores the rank's last batch, if that is only padding."""
        count = self.trainer._get_num_items_in_batch

        def count_others(batches: Sequence[Any], *rest: Any, **more: Any) -> Any:
            """Count the items of the batches, with all labels of the last one masked out."""
            *others, filler = batches
            if isinstance(filler, Mapping):
                labelled = (key for key in LABELS if isinstance(filler.get(key), torch.Tensor))
                filler = {**filler, **{key: torch.full_like(filler[key], IGNORED) for key in labelled}}
            return count([*others, filler], *rest, **more)

        return shadowed(self.trainer, **({"_get_num_items_in_batch": count_others} if has_filler else {}))


def _version_of(value: Any) -> Any:
    """Return a fingerprint of a batch's entry, which changes when the entry is replaced or written to."""
    return (id(value), value._version) if isinstance(value, torch.Tensor) else digest_with_objects(value)


def _edit_of(batch: Any, versions: Mapping[Any, Any]) -> tuple[Any, Any]:
    """Return a batch's keys, and its entries that no longer have these `versions`; `_edited` applies the result."""
    if not isinstance(batch, Mapping):
        return None, batch
    return [*batch], {key: value for key, value in batch.items() if _version_of(value) != versions.get(key)}


def _edited(loaded: Any, keys: Sequence[Any] | None, changed: Any) -> Any:
    """Apply a result of `_edit_of` to a freshly `loaded` batch, and return the edited batch."""
    if keys is None:
        return changed
    entries = {key: changed[key] if key in changed else loaded[key] for key in keys}
    kind: Any = type(loaded) if isinstance(loaded, Mapping) else dict
    return kind(entries)
