"""Computes a worker's batches of a step in the iterations of Lightning's own loop.

That loop runs one iteration, a slot, for each batch that a rank accumulates. In a healthy job, a slot computes the
rank's batch of its round. Whatever else the job gives this worker is computed in the slot of its round, or in the next
one if that is over. The last slot lies within the optimizer's step: it computes the rest, and sums the gradients.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any

import torch

from elaswave.config import ENDLESS
from elaswave.errors import NotElastic
from elaswave.integrations.interface import data_parallel
from elaswave.integrations.interface.launched import world
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.lightning.logs import DirectRows, StepLog, update_role
from elaswave.integrations.lightning.package import Closure, ClosureResult, is_overridden
from elaswave.integrations.trainer.attributes import replaced
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.loop.step import Step

CHANGES_BEFORE_CLOSURE = (
    "optimizer_step changes {} before it calls the closure. A failed worker's earlier batches may be computed in that "
    "closure, so if training_step reads this, a failure changes the result; change it after the closure"
)


class Slots:
    """The batches and closures of a Trainer's loop, for a run of so many `ranks`.

    Attributes:
        step: the job's present step; None before the first.
    """

    def __init__(self, trainer: Any, runtime: Runtime, ranks: int, log: StepLog, rows: DirectRows) -> None:
        self._trainer = trainer
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._runtime = runtime
        self._ranks = ranks
        self._num_slots: int = trainer.accumulate_grad_batches
        self._log = log
        self._rows = rows
        self.step: Any = None
        self._batches: Iterator[Any] = iter(())
        self._next_batch: Any = NO_BATCH  # the job has handed it out, and it isn't computed yet
        self._first_batch: Any = NO_BATCH  # of the step, on the device
        self._result = ClosureResult(None)
        self._first_index = 0
        self._is_summed = False
        self._has_further_slot = False
        self._should_stop = False
        self._find_changes: Callable[[], list[str]] = list
        self._after_early_sum = ExitStack()
        self._without_transfer = ExitStack()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let the closures of the Trainer's loop compute whole slots in this context."""
        with (
            replaced(self._epoch_loop.automatic_optimization, _make_closure=self._closure_of_slot),
            self._without_transfer,
        ):
            yield

    @property
    def _num_rounds(self) -> int:
        """The number of batches that a rank has in the present step."""
        return data_parallel.rounds_in(len(self.step.batches), self._ranks)

    @property
    def _index(self) -> int:
        """The `batch_idx` that the job's present batch has on its rank."""
        return self._first_index + self._runtime.batch_in_step // self._ranks

    # -- as the loader -----------------------------------------------------------------------------------------

    def batches_of(self, step: Step, *, ends_data: bool) -> Iterator[Any]:
        """Begin a step, and yield a batch for each of its slots. `ends_data`: a loader without a length ends here."""
        if (accumulate := self._trainer.accumulate_grad_batches) != self._num_slots:
            reason = f"was {self._num_slots} when the training began, and a run keeps the size of its steps"
            raise NotElastic("Trainer(accumulate_grad_batches)", accumulate, reason, "call `fit` anew for another size")
        self.step = step
        self._first_batch = NO_BATCH
        self._begin_pass()
        update_role()
        self._rows.begin_step()
        num_begun = self._epoch_loop.batch_progress.current.ready
        self._first_index = num_begun - num_begun % self._num_slots
        if ends_data:
            self._show_end_of_data()
        self._has_further_slot = True
        while self._has_further_slot:
            self._has_further_slot = False
            self._trainer.should_stop = self._trainer.should_stop or self._should_stop
            self._should_stop = False
            self._runtime.begin_round()
            yield self._batch_of_slot()

    def _show_end_of_data(self) -> None:
        """Tell the Trainer which batch of this step is the last of its data, as its own look-ahead would."""
        trainer = self._trainer
        fetcher = trainer.fit_loop._data_fetcher
        fetcher.length = min(fetcher.length, self._first_index + self._num_rounds)
        if trainer.num_training_batches == ENDLESS and not isinstance(trainer.val_check_interval, int):
            trainer.val_check_batch = math.inf

    def _begin_pass(self) -> None:
        self._is_summed = False
        self._batches = self._runtime.batches_of(self.step)
        with self._outside_of_hooks():
            self._next_batch = next(self._batches)

    def _outside_of_hooks(self) -> AbstractContextManager[None]:
        """Return a context that hides the name of the running hook, lest the job take it for a change by a batch."""
        return replaced(self._trainer.lightning_module, _current_fx_name=None)

    def _batch_of_slot(self) -> Any:
        """Return the batch with which the next slot begins; a computed one if this worker has none left."""
        if self._next_batch is NO_BATCH:
            batch = self._first_batch
        elif distance := self._index - self._epoch_loop.batch_progress.current.ready:
            batch = self._on_device(self._next_batch, distance)
        else:
            return self._next_batch
        trainer = self._trainer  # the script's hooks must not transform a batch twice
        self._without_transfer.enter_context(replaced(trainer.lightning_module, _on_before_batch_transfer=_unchanged))
        self._without_transfer.enter_context(replaced(trainer.strategy, batch_to_device=self._skip_transfer))
        return batch

    def _skip_transfer(self, batch: Any, **_: Any) -> Any:
        self._without_transfer.close()
        return batch

    def _on_device(self, batch: Any, distance: int) -> Any:
        """Transfer a batch as the Trainer's loop does, with that loop's counters moved by `distance`."""
        with self._counters_moved(distance):
            return transferred(self._trainer, batch)

    # -- as the closure ----------------------------------------------------------------------------------------

    def _closure_of_slot(self, kwargs: OrderedDict, optimizer: Any, batch_idx: int) -> Closure:
        """Return the closure that computes a slot. This replaces `_make_closure`, which makes that of each batch."""
        if self._first_batch is NO_BATCH:
            self._first_batch = kwargs["batch"]
        self._has_further_slot = self._epoch_loop._should_accumulate()
        if not self._has_further_slot:
            self._watch_optimizer_hook()
        compute = self._accumulate if self._has_further_slot else self._finish_pass
        return _SlotClosure(partial(compute, kwargs["batch"], optimizer))

    def _watch_optimizer_hook(self) -> None:
        """Begin to watch what the script's `optimizer_step` changes before its closure, in ever rarer steps."""
        is_due = self._num_rounds > 1 and self.step.number.bit_count() == 1 and not self._runtime.is_catching_up
        module = self._trainer.lightning_module
        if is_due and is_overridden("optimizer_step", module):
            with replaced(module, _current_fx_name="optimizer_step"):  # as Lightning is about to set it
                self._find_changes = self._runtime.watch_variables()

    @property
    def _distance(self) -> int:
        """The number of rounds from the present slot to the job's batch; negative if that is late."""
        return self._index - self._epoch_loop.batch_idx

    def _accumulate(self, batch: Any, optimizer: Any) -> tuple[ClosureResult, torch.Tensor | None]:
        """Compute the batches of a slot that isn't the last, and return the last result and its loss.

        The worker's last batch stays open, as asking for a further one would sum the gradients.
        """
        runtime = self._runtime
        while self._next_batch is not NO_BATCH:
            self._compute(batch, optimizer)
            if not runtime.has_further_batch:
                break
            if not self._take_batch():  # after a failure, other workers have got the rest
                self._after_early_sum.enter_context(runtime.as_in_batch())
            elif self._distance > 0 and runtime.is_own_batch:
                break
            else:
                batch = self._on_device(self._next_batch, self._distance - 1)
        update_role()
        self._should_stop = self._trainer.should_stop  # the others need this worker until the step ends
        self._trainer.should_stop = False
        return self._result, self._result.loss

    def _finish_pass(self, batch: Any, optimizer: Any) -> tuple[ClosureResult, torch.Tensor | None]:
        """Compute all remaining batches and sum the gradients; return the last result, and the mean loss of all.

        An optimizer that calls its closure again, as LBFGS does, gets a further pass over the whole step.
        """
        step = self.step
        if paths := self._find_changes():
            world.tell(CHANGES_BEFORE_CLOSURE.format(paths[0]))
        self._find_changes = list
        self._after_early_sum.close()
        if self._is_summed:
            self._begin_pass()
            batch = self._on_device(self._next_batch, self._distance - 1)
        if self._next_batch is not NO_BATCH:
            self._compute(batch, optimizer)
        while self._take_batch():
            self._compute(self._on_device(self._next_batch, self._distance - 1), optimizer)
        self._is_summed = True
        self._runtime.scale_gradients(self._num_rounds)  # the job takes the mean, and Lightning has divided each loss
        update_role()
        self._rows.end_batches()
        # Lightning weighs logged values by the size of its batch, and an epoch's last one may be smaller.
        with replaced(self._epoch_loop._results, batch=self._first_batch, batch_size=None):
            self._log.end_step(step, is_abandoned=self._runtime.step_is_abandoned)
        return self._result, torch.tensor(step.means.get("loss", math.nan), device=self._trainer.strategy.root_device)

    def _take_batch(self) -> bool:
        """Take the job's next batch, and return whether there is one. If not, the gradients are summed."""
        with self._counters_kept(), self._outside_of_hooks():  # a sharded recovery restores the step's first counters
            self._next_batch = next(self._batches, NO_BATCH)
        return self._next_batch is not NO_BATCH

    def _compute(self, batch: Any, optimizer: Any) -> None:
        """Run Lightning's own closure for the job's batch, with the counters that its rank has there."""
        loop = self._epoch_loop
        optimization = loop.automatic_optimization
        self._next_batch = NO_BATCH
        world.begin_batch()
        self._log.begin_batch(self.step)
        with self._counters_moved(self._distance):
            kwargs = loop._build_kwargs(OrderedDict(), batch, loop.batch_idx)
            closure = type(optimization)._make_closure(optimization, kwargs, optimizer, loop.batch_idx)
            loss = closure()
        self._result = closure.consume_result()
        self._result.closure_loss = None  # frees its graph
        if loss is not None:
            self.step.log(loss=loss * self._num_slots)

    # -- the loop's counters -----------------------------------------------------------------------------------

    @contextmanager
    def _counters_kept(self) -> Iterator[None]:
        """Restore the loop's counters of batches after this context."""
        progress = self._epoch_loop.batch_progress
        fetcher = self._trainer.fit_loop._data_fetcher
        with (
            replaced(progress, is_last_batch=progress.is_last_batch),
            replaced(progress.total, **vars(progress.total)),
            replaced(progress.current, **vars(progress.current)),
            replaced(fetcher, fetched=fetcher.fetched),
        ):
            yield

    @contextmanager
    def _counters_moved(self, distance: int) -> Iterator[None]:
        """Move the loop's counters by so many batches in this context, and let them say if the job's batch is last."""
        progress = self._epoch_loop.batch_progress
        is_last = self._index + 1 >= self._trainer.fit_loop._data_fetcher.length
        with self._counters_kept():
            progress.increment_by(distance, is_last_batch=is_last)
            yield


class _SlotClosure(Closure):
    """A closure whose function returns the result for the Trainer's hooks, and the loss for the optimizer."""

    def __init__(self, compute: Callable[[], tuple[ClosureResult, torch.Tensor | None]]) -> None:
        super().__init__(lambda: compute()[0])
        self._compute = compute

    def __call__(self, *_: Any, **__: Any) -> torch.Tensor | None:
        self._result, loss = self._compute()
        return loss


def transferred(trainer: Any, batch: Any) -> Any:
    """Return a batch as the Trainer's loops pass it to the module: converted, and on the device."""
    batch = trainer.precision_plugin.convert_input(batch)
    batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
    return trainer.strategy.batch_to_device(batch, dataloader_idx=0)


def _unchanged(batch: Any, **_: Any) -> Any:
    return batch
