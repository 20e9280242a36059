"""The steps of a job, as the training loader of Lightning's Trainer."""

import copy
from collections.abc import Iterator
from itertools import chain
from typing import Any, Protocol

from torch.utils.data import DataLoader

from elaswave.config import ENDLESS
from elaswave.errors import NotElastic
from elaswave.integrations.interface import checkpointing, framework_loop
from elaswave.integrations.interface.own_loaders import LoaderHook
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.lightning.data import Epoch
from elaswave.integrations.lightning.loaders import loader_for_job, of_present_rank
from elaswave.integrations.lightning.progress import COUNTS_BATCHES_KEY, Progress
from elaswave.integrations.lightning.ranks import ValidationByRanks
from elaswave.integrations.ranks.rank_data import rank_data_of
from elaswave.script.loop.steps.step import Step

STREAM_EPOCH_KEY = "stream_epoch"  # in a checkpoint


class _EpochIterator(chain):
    """An iterator whose pickle or copy is empty. Lightning leaves a DataLoader's out of a Trainer's copy, too."""

    def __reduce__(self) -> Any:
        return iter, ((),)


class FittingStrategy(Protocol):
    """What a fit and its loader need of the strategy that has made them."""

    job: Any
    slots: Any
    workers: int
    is_sharded: bool
    loader_hook: LoaderHook | None
    by_ranks: ValidationByRanks

    @property
    def trainer(self) -> Any: ...
    @property
    def runtime(self) -> Runtime: ...
    @property
    def optimizers(self) -> list[Any]: ...
    @property
    def lr_scheduler_configs(self) -> list[Any]: ...
    @property
    def precision_plugin(self) -> Any: ...
    def end_epoch(self) -> None: ...


class StepLoader:
    """The training loader that a Trainer sees: a batch for each of a step's `AccumulationSlots`, epoch by epoch."""

    def __init__(self, strategy: FittingStrategy, given: Any) -> None:
        """Choose the loader that the job reads, given the script's training loader, and work out an epoch's length."""
        self._of_rank = of_present_rank(strategy.trainer, given)
        hook = strategy.loader_hook
        loader = given if hook is None else loader_for_job(strategy.trainer, given, hook)
        if not isinstance(loader, DataLoader):
            reason = "can't be shared out among the workers"
            raise NotElastic("train_dataloader", type(loader).__name__, reason, "use a DataLoader")
        if (data := rank_data_of(loader)) is not None:
            self._of_rank = data.own_loader
        self.loader = loader
        self._strategy = strategy
        self.epoch = Epoch(strategy.trainer, self.loader, strategy.workers)
        self._steps: Iterator[Step] = iter(())
        self._first_step: Step | None = None
        self._progress: Progress | None = None
        self._has_stored_epoch = False

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the loader that this rank has with DDP, for scripts that ask the Trainer's loader."""
        return getattr(vars(self).get("_of_rank"), name)

    def __reduce__(self) -> Any:
        """Let a pickle or a copy be the loader that this rank has with DDP, without the job."""
        return copy.copy, (self._of_rank,)

    def __len__(self) -> int:
        """Return a rank's number of batches; `ENDLESS` if unknown, as the Trainer would otherwise read ahead."""
        return ENDLESS if self.epoch.length is None else self.epoch.length

    def begin(self, steps: Iterator[Step], progress: Progress) -> None:
        """Set the steps, and wait for the first one together with the other workers."""
        self._steps = steps
        self._progress = progress
        self._first_step = next(steps, None)
        if self._has_stored_epoch and self._first_step is not None and not self._first_step.batches.start:
            framework_loop.drop_read_ahead(self._strategy.job)  # it has read ahead of the hooks that begin this epoch

    def __iter__(self) -> Iterator[Any]:
        return _EpochIterator(self._batches_of_epoch())

    def _batches_of_epoch(self) -> Iterator[Any]:
        """Yield a batch for each accumulation substep of the job's steps, until the epoch or the training ends."""
        if self._first_step is None:
            self._strategy.end_epoch()
        elif self._has_resumed_at_unseen_end:
            return
        assert self._progress is not None
        while True:
            self._progress.is_running = True
            if (step := self._take_step()) is None:
                self._progress.reopen_last_epoch()
                return
            yield from self._strategy.slots.batches_of(step, ends_data=self.epoch.ends_data(step))
            if step.ends_epoch:
                return

    @property
    def _has_resumed_at_unseen_end(self) -> bool:
        """Whether the job begins an epoch while the Trainer is still in the last, whose stream has ended too soon."""
        trainer = self._strategy.trainer
        begins_epoch = self._first_step is not None and not self._first_step.batches.start
        progress = trainer.fit_loop.epoch_loop.batch_progress
        return self.epoch.is_stream and begins_epoch and progress.current.ready > 0 and not progress.is_last_batch

    def _take_step(self) -> Step | None:
        """Return the job's next step, or None, and give the Trainer the counters of a state that was just loaded."""
        assert self._progress is not None
        step = self._first_step or next(self._steps, None)
        self._first_step = None
        if step is not None:
            self._progress.resume()
        return step

    def compare_weights(self) -> None:
        """Check that all workers have the same weights in their callbacks, if this is a place that all come to."""
        if self._progress is not None and self._strategy.runtime.is_between_batches:
            self._progress.compare_weights(self._strategy.job)

    def finish_loop(self) -> None:
        """End the job's loop over an epoch, which commits its last step.

        If a hook has ended the epoch early, the rest of it is left out.
        """
        next(self._steps, None)
        self._steps = iter(())

    def end(self) -> None:
        """Leave the job's loop when the training is over, as the job may have further loops."""
        self.compare_weights()
        if self._progress is not None and self._strategy.trainer.should_stop:  # a `predict` changes the counters
            checkpointing.keep_last_state(self._strategy.job, self._progress)
        self._steps = iter(())

    def state_dict(self) -> dict[str, Any]:
        """Return the job's position, step size and monitors, which Lightning stores as its loader's state."""
        accumulate = self._strategy.trainer.accumulate_grad_batches
        sizes = {"workers": self._strategy.workers, "accumulate": accumulate, COUNTS_BATCHES_KEY: True}
        monitors = self._strategy.by_ranks.monitors.state()
        job_state = checkpointing.state(self._strategy.job)
        epoch = getattr(self._stream_with_epochs, "epoch", None)
        return sizes | job_state | monitors | ({STREAM_EPOCH_KEY: epoch} if isinstance(epoch, int) else {})

    @property
    def _stream_with_epochs(self) -> Any:
        """The script's stream, if it has a `set_epoch`; otherwise None."""
        stream = self._of_rank.dataset if self.epoch.is_stream else None
        return stream if hasattr(stream, "set_epoch") else None

    def restore_stream_epoch(self, state: dict[str, Any]) -> None:
        """Give the stream the epoch that it had at a checkpoint, as Lightning doesn't repeat the hook that set it."""
        if STREAM_EPOCH_KEY in state and (stream := self._stream_with_epochs) is not None:
            stream.set_epoch(state[STREAM_EPOCH_KEY])
            self._has_stored_epoch = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Do nothing, as the strategy has read this state before."""
