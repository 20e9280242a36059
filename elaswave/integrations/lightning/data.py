"""The batches of an epoch as Lightning's Trainer has them with DDP: their order, their number, and their steps."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import product
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from elaswave.base import lightning_names
from elaswave.config import ENDLESS
from elaswave.errors import NotElastic
from elaswave.integrations.interface import data_parallel, launched
from elaswave.integrations.interface.step_size import LoopLimits
from elaswave.integrations.lightning.package import (
    ProgressBar,
    RunningStage,
    _get_distributed_sampler,
    _parse_num_batches,
)
from elaswave.script.data.rank_data import rank_data_of
from elaswave.script.loop.corrections import Corrections

SHUFFLING_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
COUNTS_BATCHES = "limit_train_batches and val_check_interval count a worker's batches, not steps"
SHUFFLES = "Lightning shuffles the training data, beginning with the next whole epoch"
BATCH_HOOKS = ("on_train_batch_start", "on_train_batch_end")
ONCE_A_STEP = "counts batches under torchrun, but steps of {} batches in an elastic job"
COUNT_STEPS = "count by trainer.global_step, as in on_before_optimizer_step or optimizer_step"


def counters_of_batches(trainer: Any) -> Iterator[str]:
    """Yield the names of the script's hooks and schedules that count batches under Lightning.

    Lightning's own callbacks are left out, as they count the optimizer's steps.
    """
    callbacks = [callback for callback in trainer.callbacks if not isinstance(callback, ProgressBar)]
    for owner, hook in product([trainer.lightning_module, *callbacks], BATCH_HOOKS):
        if getattr(getattr(owner, hook), "__module__", "").partition(".")[0] not in lightning_names.PACKAGES:
            yield f"{type(owner).__name__}.{hook}"
    if any(config.interval == "step" and config.frequency > 1 for config in trainer.lr_scheduler_configs):
        yield "the frequency of a scheduler"


class BatchOptions:
    """The Trainer's options that count batches.

    They are replaced during `fit`, where the Trainer sees a whole step as one batch.

    Attributes:
        shows_batches: whether lengths still count batches, as the loader is set up and the training has not begun.
            Scripts derive schedules from the number of batches and `accumulate_grad_batches` then.
        for_script: the values that the script reads from the Trainer during the training, by attribute name.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.accumulate: int = trainer.accumulate_grad_batches
        self.limit: int | float = trainer.limit_train_batches
        self._val_check_interval = trainer.val_check_interval
        self.shows_batches = False
        self._steps: int | float = 0
        self._rounds_in_step = self.accumulate
        self.for_script = dict[str, int | float]()

    @property
    def is_limited(self) -> bool:
        return isinstance(self.limit, int) or self.limit != 1.0

    @property
    def loop_limits(self) -> LoopLimits:
        """The script's limits on batches, epochs and steps, from which an older run's batch size is inferred."""
        trainer = self._trainer
        epochs = trainer.max_epochs if (trainer.max_epochs or -1) >= 0 else ENDLESS
        steps = trainer.max_steps if trainer.max_steps >= 0 else ENDLESS
        return LoopLimits(of_epoch=self.limit, epochs=epochs, steps=steps)

    @property
    def counts_steps_otherwise(self) -> bool:
        """Whether a limit or a validation interval has another effect if it counts steps in place of batches."""
        return self.accumulate > 1 and (self.is_limited or isinstance(self._val_check_interval, int))

    def count_steps(self) -> None:
        """Convert the Trainer's validation interval and limit from batches to steps."""
        trainer = self._trainer
        interval = self._val_check_interval
        if isinstance(interval, int) and trainer.limit_val_batches:
            if interval % self.accumulate:
                reason = "would validate within a step"
                remedy = f"use a multiple of accumulate_grad_batches, {self.accumulate}"
                raise NotElastic("Trainer(val_check_interval)", interval, reason, remedy)
            trainer.val_check_interval = interval // self.accumulate
        trainer.fit_loop.setup_data = self._set_up_data
        trainer.limit_train_batches = 1.0 if self.limit else 0  # the length of the loader has the limit in it

    def _set_up_data(self) -> None:
        """Set up the training data, and let the fit loop count batches until the training begins."""
        fit = self._trainer.fit_loop
        type(fit).setup_data(fit)
        if fit._combined_loader is not None and not self.shows_batches:
            self.shows_batches = True
            self._steps = fit.max_batches
            fit.max_batches = len(fit._combined_loader.flattened[0])

    def take_steps_for_batches(self, *, is_resumed: bool) -> None:
        """Let the Trainer see each step as one batch. Call this when the training begins.

        If the script counts batches itself, it falls back or gets a warning.
        """
        fit = self._trainer.fit_loop
        del fit.setup_data
        if self.accumulate > 1 and (counter := next(counters_of_batches(self._trainer), None)):
            reason = ONCE_A_STEP.format(self.accumulate)
            difference = NotElastic("Trainer(accumulate_grad_batches)", counter, reason, COUNT_STEPS)
            launched.fall_back_or_warn(difference, is_resumed=is_resumed)
        elif self.accumulate > 1:
            self._show_batches_to_script()
        self._trainer.accumulate_grad_batches = 1
        if self.shows_batches:
            self.shows_batches = False
            fit.max_batches = self._steps

    def _show_batches_to_script(self) -> None:
        """Let the script's optimizer hooks and its reads of the Trainer count batches, while Lightning counts steps."""
        fit = self._trainer.fit_loop
        self.for_script = {"accumulate_grad_batches": self.accumulate, "num_training_batches": fit.max_batches}
        optimization = fit.epoch_loop.automatic_optimization
        step = optimization._optimizer_step
        zero_grad = optimization._optimizer_zero_grad
        optimization._optimizer_step = partial(self._with_batch_index, step, is_last=True)
        optimization._optimizer_zero_grad = partial(self._with_batch_index, zero_grad, is_last=False)

    def show_length(self, rounds: int) -> None:
        """Show the script the number of batches of a loader that has been reloaded."""
        if self.for_script:
            self.for_script["num_training_batches"] = rounds

    def _with_batch_index(self, call_hook: Callable[..., None], step: int, *rest: Any, is_last: bool) -> None:
        """Call an optimizer's hook with the index of the step's first or last batch in place of the step's."""
        call_hook(step * self.accumulate + (self._rounds_in_step - 1 if is_last else 0), *rest)

    def begin_step(self, rounds: int) -> None:
        """Note how many rounds the next step has, and turn off validation by interval if it is a shorter step.

        An epoch's shorter last step ends at no multiple of an interval that counts batches.
        """
        trainer = self._trainer
        self._rounds_in_step = rounds
        if isinstance(self._val_check_interval, int) and trainer.check_val_every_n_epoch is not None:
            trainer.val_check_batch = trainer.val_check_interval if rounds == self.accumulate else ENDLESS

    def restore(self) -> None:
        """Give the Trainer back the options and methods that were replaced for `fit`."""
        vars(self._trainer.fit_loop).pop("setup_data", None)
        for name in ("_optimizer_step", "_optimizer_zero_grad"):
            vars(self._trainer.fit_loop.epoch_loop.automatic_optimization).pop(name, None)
        self.for_script = {}
        self._trainer.accumulate_grad_batches = self.accumulate
        self._trainer.limit_train_batches = self.limit
        self._trainer.val_check_interval = self._val_check_interval


@contextmanager
def evaluating_for_all(trainer: Any, workers: int) -> Iterator[None]:
    """Multiply the limits on validation and test batches by the number of ranks in this context.

    A limit counts the batches of one rank, but if the script names this strategy, a worker evaluates those of all.
    """
    ranks = workers if trainer._accelerator_connector.use_distributed_sampler else 1
    limits = {name: getattr(trainer, name) for name in ("limit_val_batches", "limit_test_batches")}
    vars(trainer).update({name: limit * ranks for name, limit in limits.items() if isinstance(limit, int)})
    try:
        yield
    finally:
        vars(trainer).update(limits)


class Epoch:
    """The length and order of an epoch of a training loader, for the number of workers that the job started with."""

    def __init__(self, trainer: Any, loader: DataLoader, options: BatchOptions, workers: int) -> None:
        self._trainer = trainer
        self._loader = loader
        self._options = options
        self._workers = workers
        self._rank_data = data = rank_data_of(loader)
        self.is_stream = isinstance(loader.dataset, IterableDataset) if data is None else data.repeats
        self._drop_limit = data_parallel.limit_by_samples(loader, workers)
        self._rounds = self._count_rounds()

    def _count_rounds(self) -> int | None:
        """Return the number of batches per worker in an epoch; None if that is not known."""
        limit = self._options.limit
        if self._rank_data is not None and not self.is_stream:
            limited = _parse_num_batches(RunningStage.TRAINING, self._rank_data.length or math.inf, limit)
            return None if limited == math.inf else int(limited)
        if not self.is_stream:
            rounds = data_parallel.rounds_in(self._drop_limit or len(self._loader), self._workers)
            return int(_parse_num_batches(RunningStage.TRAINING, rounds, limit))
        if isinstance(limit, int):
            return limit
        if self._trainer.max_steps < 0:
            reason = "does not tell its length"
            remedy = "say how many batches an epoch has: Trainer(limit_train_batches=...)"
            raise NotElastic("train_dataloader", type(self._loader.dataset).__name__, reason, remedy)
        return None

    @property
    def steps(self) -> int:
        return ENDLESS if self._rounds is None else math.ceil(self._rounds / self._options.accumulate)

    @property
    def rounds(self) -> int:
        """The number of batches per rank in an epoch; `ENDLESS` for a stream without a limit."""
        return ENDLESS if self._rounds is None else self._rounds

    @property
    def batch_limit(self) -> int | None:
        return None if self._rounds is None else self._rounds * self._workers

    @property
    def _is_shuffled_by_lightning(self) -> bool:
        """Whether the loader must be shuffled here, as Lightning shuffles any loader with DDP.

        A loader that is random already is not shuffled again, as that would only give other draws.
        """
        is_distributed = self._workers > 1 and self._trainer._accelerator_connector.use_distributed_sampler
        has_sampler = not self.is_stream and self._loader.batch_size is not None
        is_in_order = type(self._loader.sampler) not in SHUFFLING_SAMPLERS
        return is_distributed and has_sampler and is_in_order and not self._trainer.overfit_batches

    def corrections(self, size_changes: Sequence[str], *, loads_by_rank: bool) -> Corrections:
        """Return the rules for this data that differ from earlier releases, with the notices for a resumed run."""
        has_short_step = not self.is_stream and bool((self._rounds or 0) % self._options.accumulate)
        applies = {
            SHUFFLES: self._is_shuffled_by_lightning,
            COUNTS_BATCHES: self._options.counts_steps_otherwise,
            data_parallel.DROPS_ROUND: self._drop_limit is not None,
            data_parallel.SHORT_STEP: has_short_step,
        }
        reordered = partial(_shuffled, self._loader) if self._is_shuffled_by_lightning else None
        validates = bool(launched.unedited_script) and self._trainer.enable_validation
        return Corrections(
            loader=self._loader,
            # Lightning leaves that to the script's hooks, which can't tell where a pass over a stream begins here
            dataset_epoch=(lambda epoch: epoch) if self.is_stream else None,
            changes=[change for change in applies if applies[change]],
            world_changes=[*data_parallel.world_changes(self._workers), *size_changes],
            workers=self._workers,
            evaluates=validates,
            validates=validates,
            reordered=reordered,
            as_rank=launched.loading_as_rank,
            loads_by_rank=loads_by_rank,
        )


def _shuffled(loader: DataLoader, seed: int) -> DataLoader:
    """Return the loader, shuffled as by Lightning's distributed sampler.

    All ranks draw the same permutation and take turns in it, so the sampler for a single rank has their rounds.
    """
    sampler = _get_distributed_sampler(loader, True, 0, num_replicas=1, rank=0, seed=seed)
    return DataLoader(loader.dataset, loader.batch_size, sampler=sampler, drop_last=loader.drop_last)
