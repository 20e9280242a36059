"""The iteration of a loader that Accelerate or Fabric has prepared, to train or to evaluate.

Until it is used, any prepared loader beside the one that trains counts as an evaluation loader. Where ranks are
imitated, its `len()` before its first loop is one worker's share, although every worker will see all batches. So an
unedited script that asks for it falls back, unless it asks directly in an f-string or under `torch.no_grad()`. If such
a loop gathers, the workers still divide forward passes such as `model(**batch)`. A collective after the loop gets a
warning, as a sum may count each batch once for every worker.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, nullcontext
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.utils.data import DataLoader, IterableDataset

from elaswave.core.wrong_results import note_left_out
from elaswave.engines.selection import loop_for_kept_models
from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange, launched
from elaswave.integrations.interface.callers import calling_frame
from elaswave.integrations.interface.evaluation.shared_outputs import SharedOutputs
from elaswave.integrations.interface.launched import evaluations, role, world
from elaswave.integrations.interface.loops import shares
from elaswave.integrations.interface.loops.batchwise import BatchwiseTraining
from elaswave.integrations.interface.loops.script_loop import formats_result, takes_one_batch
from elaswave.integrations.interface.loops.shares import Share, ShareOf, Stage
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.job import loop_of
from elaswave.script.variables.objects import frames_above, is_of_script

EARLY_LENGTH = (
    "is asked before the loader's first loop, and is {told}. But a loop that trains gets {rounds} batches, and one "
    "that evaluates gets all {batches} on every worker"
)
SHARE_WAS_TOLD = (
    "the script has taken the length of one rank's share of an evaluation loader, and its next loop has got all "
    "batches; ask for that length in or after the loop"
)
ASK_LATER = "Ask in or after the loop; for an evaluation, also within torch.no_grad()"


def place_that_uses_length() -> str:
    """Return the file and line where the script is calling `len` on a loader.

    The result is empty if a library asks, as a progress bar does, or if the script only prints the length.
    """
    frame = calling_frame()
    if frame is None or not is_of_script(frame.f_globals.get("__name__", "")):
        return ""
    if "len" not in frame.f_code.co_names or formats_result(frame.f_code, frame.f_lasti):  # `list` asks, too
        return ""
    return f"at {os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


_unused_loaders: WeakKeyDictionary[BatchwiseTraining, WeakSet[Loader]] = WeakKeyDictionary()
"""The prepared loaders of each training over which the script has not looped yet."""


class Loader:
    """The loops over a prepared loader, which yield this worker's batches of every step.

    In an evaluation they yield the share of this worker's rank, or all batches.

    Args:
        loader: a loader with the batches of all ranks.
        share_of: given that loader, a rank and the world size, returns the rank's part of an evaluation.
        skipped: how many batches to leave out at the start of an epoch, counted as in `len`.
        number: the number of the prepared loader whose batches this one skips; see `LoaderEpochs`. None for a new one.

    Attributes:
        share: the rank's part that the present or last loop has evaluated, if it has.
    """

    def __init__(
        self,
        training: BatchwiseTraining,
        loader: DataLoader,
        to_device: Callable[[Any], Any],
        share_of: ShareOf,
        skipped: int = 0,
        number: int | None = None,
    ) -> None:
        """Wrap a loader, and register it with the training as not yet iterated."""
        self.loader = loader
        self._training = training
        self._to_device = to_device
        self._make_share = share_of
        self.share: Share | None = None
        self._is_in_loop = False
        self._had_last_batch = False
        self._skipped = skipped
        self._number = training.loader_epochs.add_loader() if number is None else number
        self._evaluates = False  # whether the present or last loop is an evaluation
        self._has_trained = False
        self._has_told_share = False  # since the last loop, `len` has returned one rank's share in a training batch
        self._outputs: SharedOutputs | None = None  # while it evaluates
        self._share: tuple[int, Share] | None = None  # a rank, and its part of an evaluation
        self.early_lengths = dict[int, str]()  # each result of `len` before the first loop, and the line that asked
        _unused_loaders.setdefault(training, WeakSet()).add(self)

    def __len__(self) -> int:
        """Return how many batches a loop gets. That is exact once the script has shown what the loader is for."""
        evaluates = self._evaluates or (not torch.is_grad_enabled() and not self._has_trained)
        if self._is_asked_for_later_share:
            self._has_told_share = True
            return max(0, len(self.share_of(world.rank)) - self._skipped)
        length = self._length(evaluates=evaluates)
        is_of_share = evaluates and self._stage is not None
        if self in _unused_loaders[self._training] and not is_of_share and (place := place_that_uses_length()):
            self.early_lengths.setdefault(length, place)
        return length

    @property
    def _is_asked_for_later_share(self) -> bool:
        """Whether this is a training batch between two evaluations of this loader that the ranks divide."""
        is_in_batch = self.share is not None and torch.is_grad_enabled() and world.place is ScriptRegion.BATCH
        return is_in_batch and self._stage is None and world.is_complete

    def _length(self, *, evaluates: bool) -> int:
        """Return how many batches a loop gets: a rank's part, or all in an evaluation that the ranks don't divide."""
        if evaluates and (stage := self._stage) is not None:
            return max(0, len(self.share_of(shares.rank_in(stage, self._training))) - self._skipped)
        if evaluates and self._replays_share:
            return max(0, len(self.share_of(0)) - self._skipped)
        return self._imitated_length if evaluates else max(0, self._training.rounds_of(self.loader) - self._skipped)

    @property
    def _imitated_length(self) -> int:
        """The number of batches in an evaluation that isn't divided by rank, where each worker gets all of them."""
        return max(0, len(self.loader) - self._skipped * self._training.data_ranks)

    @property
    def _replays_share(self) -> bool:
        """Whether this worker replays an evaluation that the ranks had divided.

        After an evaluation's last collective, the journal doesn't tell that any more.
        """
        job = self._training.job
        return evaluations.has_shares and job._has_begun and loop_of(job).is_catching_up

    @property
    def _has_real_ranks(self) -> bool:
        """Whether a training is running in which each of several workers computes only its own rank's batches."""
        job = self._training.job
        return job._has_begun and not job.member.has_finished and loop_of(job).ranks.are_several

    @property
    def is_stream(self) -> bool:
        return isinstance(self.loader.dataset, IterableDataset)

    @property
    def _stage(self) -> Stage | None:
        return shares.stage_of(self._training, is_stream=self.is_stream)

    def share_of(self, rank: int) -> Share:
        """Return the part of this loader's batches that the framework gives to a rank; the last result is cached."""
        if self._share is None or self._share[0] != rank:
            share = self._make_share(self.loader, rank // self._training.group_size, self._training.data_ranks)
            self._share = rank, share
        return self._share[1]

    @property
    def data_rank(self) -> int:
        """The data-parallel rank that this worker acts as at present."""
        return world.rank // self._training.group_size % self._training.data_ranks

    def wait_for_data_rank(self) -> int:
        """Return the `data_rank`, also before the training, where a standby waits until it has one."""
        job = self._training.job
        if not job._has_begun:
            exchange.wait_for_rank(job)
        rank = world.rank if job._has_begun else exchange.launched_rank()
        return rank % launched.initial_workers() // self._training.group_size

    @property
    def samples_in_filled_round(self) -> int:
        """The number of real samples in an epoch's last round, if the ranks pad that round; otherwise 0."""
        loader: Any = self.loader
        if self._evaluates or not self._has_real_ranks or loader.drop_last or not loader.batch_size:
            return 0
        return 0 if self.is_stream else len(loader.sampler) % (loader.batch_size * self._training.data_ranks)

    @property
    def has_last_batch(self) -> bool:
        """Whether the present or last loop has come to its last batch, unless it evaluates a `share`."""
        if not self._is_in_loop:
            return self._had_last_batch
        if self._outputs is None:
            return self._training.is_in_last_round
        with world.alone():
            return self._outputs.is_last_batch

    def check_early_lengths(self, *, evaluates: bool) -> None:
        """Refuse a script that has called `len` before the first loop, if a loop gets another length.

        A script that divides an evaluation's sum by one worker's share gets too large a mean. If the length is right
        while all ranks have workers, the loop is only kept from shrinking. `evaluates` says which kind of loop to
        compare with.
        """
        for told, place in self.early_lengths.items():
            batches = self._length(evaluates=True) if self._training.job._has_begun else self._imitated_length
            lengths = {"rounds": self._length(evaluates=False), "batches": batches}
            if told != lengths["batches" if evaluates else "rounds"]:
                difference = NotElastic("len(loader)", place, EARLY_LENGTH.format(told=told, **lengths), ASK_LATER)
                if not self._will_be_divided(told):
                    raise difference
                loop = loop_for_kept_models(self._training.job)
                ranks_of(loop).why_unshrinkable = loop.ranks.why_unshrinkable or difference

    def _will_be_divided(self, length: int) -> bool:
        """Return whether this rank's shard of an evaluation has `length` batches, while every rank has a worker."""
        loop = loop_for_kept_models(self._training.job)
        is_imitated_now = self._evaluates and loop.status.index < 0 and self._stage is None
        if is_imitated_now or (self.is_stream and not launched.unedited_script):
            return False
        rank = loop.ranks.own if self._has_real_ranks else 0
        return shares.will_have_real_ranks(self._training) and len(self.share_of(rank)) == length

    def _begin_first_loop(self) -> None:
        """Before the first iteration, check earlier results of `len(loader)`.

        If this loader trains, the unused ones are checked as evaluation loaders. When their use is certain, it is too
        late to fall back.
        """
        unused = _unused_loaders[self._training]
        aliases = [other for other in unused if other.loader is self.loader]  # see `skipping`
        unused.difference_update(aliases)
        for alias in aliases:
            alias.check_early_lengths(evaluates=self._evaluates)
        for other in () if self._evaluates else unused:
            other.check_early_lengths(evaluates=True)

    @property
    def epoch(self) -> int:
        """The epoch that the data set gets when the next loop begins; see `LoaderEpochs`."""
        return self._training.loader_epochs.epoch_of(self._number)

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self._training.loader_epochs.set_epoch(self._number, epoch)

    def skipping(self, batches: int) -> Loader:
        """Return the same loader without its first batches, counted as in `len`."""
        return Loader(
            self._training, self.loader, self._to_device, self._make_share, self._skipped + batches, self._number
        )

    def iterate(self, around: Callable[[], AbstractContextManager[Any]] = nullcontext) -> Iterator[Any]:
        """Yield the batches of a training loop if gradients are on and a model is in training mode; else evaluate.

        `next(iter(loader))` only looks at a batch, and begins no step. A loop runs in the context of `around`.
        """
        training = self._training
        is_for_training = torch.is_grad_enabled() and any(module.training for module in training.modules)
        if is_for_training and takes_one_batch(next(frames_above(0))):
            yield from map(self._to_device, self._batches_to_look_at())
            return
        self._evaluates = not is_for_training
        if self._evaluates:
            training.enter_for_evaluation(self.loader)
        if self in _unused_loaders[training]:
            self._begin_first_loop()
        self._has_trained |= not self._evaluates
        self.share = None
        self._is_in_loop = True
        self._had_last_batch = False
        try:
            with around():
                if self._evaluates and (stage := self._stage) is not None:
                    yield from self._batches_of_rank(stage)
                elif self._evaluates:
                    yield from self._all_batches()
                else:
                    yield from training.batches(self.loader, self._number, self._skipped, self._hand_out)
            self._had_last_batch = True
            training.loader_epochs.finish_loop(self._number)
        finally:
            self._outputs = None
            self._has_told_share = False
            self._is_in_loop = False

    def _hand_out(self, batch: Any) -> Any:
        """Move a training batch to the device, and note if it is the last, as the script may `break` after it."""
        self._had_last_batch = self._training.is_in_last_round
        return self._to_device(batch)

    def _batches_to_look_at(self) -> Iterator[Any]:
        """Return an iterator over this rank's first batch, if it has one, for `next(iter(loader))`.

        No step begins, so the script can't train with that batch.
        """
        training = self._training
        rank = self.wait_for_data_rank()
        if self.is_stream:  # the ranks take turns
            return islice(training.reading.for_one_worker(self.loader), rank, rank + 1)
        batches = self.share_of(rank * training.group_size).batches(self.epoch)
        return islice(batches, self._skipped, self._skipped + 1)

    def _batches_of_rank(self, stage: Stage) -> Iterator[Any]:
        """Yield the batches of this rank's shard of an evaluation, on the device.

        The ranks synchronize only in the collectives that the script itself calls.
        """
        training = self._training
        loop = loop_of(training.job)
        shares.begin(stage, training)
        share = self.share = self.share_of(shares.rank_in(stage, training))
        batches = share.batches(self.epoch)
        with loop.engine.needing_ranks(launched.initial_workers()), evaluations.in_share():
            for batch in islice(batches, self._skipped, None):
                role.end_main_tasks()
                yield self._to_device(batch)
                if loop.replay.has_replayed and not loop.replay.is_following and stage is not Stage.AFTER_TRAINING:
                    return  # a script that skips the loops before a checkpoint needs no more than a batch
        if stage is Stage.AFTER_TRAINING:
            exchange.check_none_has_failed()

    def _unskipped(self) -> Iterator[Any]:
        """Yield the batches of all ranks, without those that the script skips at the start."""
        training = self._training
        yield from islice(training.reading.for_one_worker(self.loader), self._skipped * training.data_ranks, None)

    def _all_batches(self) -> Iterator[Any]:
        """Yield all batches of an evaluation, whose forward passes the workers share where they can."""
        training = self._training
        loop = loop_of(training.job)
        if self._has_told_share:
            note_left_out(SHARE_WAS_TOLD)
        dataset: Any = self.loader.dataset
        if hasattr(dataset, "set_epoch") and training.sets_epoch(self.loader, training.data_ranks):
            dataset.set_epoch(self.epoch)
        outputs = SharedOutputs(training.job, training.modules, self._to_device, all_take_part=False)
        self._outputs = outputs
        with closing(evaluations.evaluate(outputs.iterate(self._unskipped()))) as host_batches:
            for host_batch in host_batches:
                role.end_main_tasks()
                batch = self._to_device(host_batch)
                with outputs.for_batch(batch):
                    yield batch
                outputs.all_take_part |= world.collectives.has_gathered  # which every worker must have done
                if loop.replay.has_replayed and not loop.replay.is_following:
                    return  # a script that skips the loops before a checkpoint needs no more than a batch
