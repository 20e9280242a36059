"""Computes a worker's batches of a step in the iterations of Lightning's own loop.

That loop runs one iteration, a slot, for each batch that a rank accumulates. In a healthy job, a slot computes the
rank's batch of its round. A slot ends where the job's step pauses; see `RoundHooks`. The last one lies within the
optimizer's step: it computes the rest, and sums the gradients. `on_after_backward` runs at the end of its slot, where
`.grad` has what DDP leaves there.
"""

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch

from elaswave.config import ENDLESS
from elaswave.errors import NotElastic
from elaswave.integrations.interface import catching_up, data_parallel
from elaswave.integrations.interface.launched import evaluations, role, world
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.lightning.hook_checks import (
    AFTER_BACKWARD,
    AROUND_BACKWARD,
    BATCH_END,
    BATCH_START,
    BEFORE_ZERO_GRAD,
    TRANSFER,
    hooks_of_script,
    refusing_gradient_reads,
    watching_batch,
    watching_module,
)
from elaswave.integrations.lightning.logs import DirectRows, StepLog, update_role
from elaswave.integrations.lightning.package import Closure, ClosureResult
from elaswave.integrations.trainer.attributes import shadowed
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.loop.steps.step import Step

BATCH_PROGRESS = "epoch_loop.batch_progress"  # keys in the state of the fit loop
OPTIMIZER_PROGRESS = "epoch_loop.automatic_optimization.optim_progress"
STOPS_LATER = "should_stop is set between two accumulated batches. The step is finished first, unlike under torchrun"
SKIPS_BATCHES = ("has returned -1, but the other workers need this one's batches", "use limit_train_batches")


class AccumulationSlots:
    """Supplies the batches and closures of a Trainer's loop, for a run with `ranks` ranks.

    Attributes:
        step: the job's present step; None before the first.
        after_batches: functions to call once, when the present step's gradients are summed.
    """

    def __init__(self, trainer: Any, runtime: Runtime, ranks: int, log: StepLog, rows: DirectRows) -> None:
        """Set up the per-step state. A slot is one iteration of Lightning's loop, or one accumulation substep."""
        self._trainer = trainer
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._optimizer_progress = self._epoch_loop.automatic_optimization.optim_progress
        self._runtime = runtime
        self._ranks = ranks
        self._num_slots: int = trainer.accumulate_grad_batches
        self._log = log
        self._rows = rows
        self.step: Any = None
        self._batches: Iterator[Any] = iter(())
        self._next_batch: Any = NO_BATCH  # the job has handed it out, and it isn't computed yet
        self._first_batch: Any = NO_BATCH  # the step's first batch, on the device
        self._result = ClosureResult(None)
        self._first_index = 0  # the `batch_idx` of the step's first slot
        self._is_summed = False
        self._has_further_slot = False
        self._should_stop = False
        # The index in the step of the slot's first own batch, which gives `_result`.
        self._number_of_result: int | None = None
        self._progress_before_step = dict[str, Any]()
        self._epoch_of_step = 0
        self.after_batches = list[Callable[[], None]]()
        hooks = hooks_of_script(trainer, BATCH_START, AFTER_BACKWARD, BATCH_END, "optimizer_step")
        self._hooks = {name for _, name in hooks}
        self._has_batch_hooks = bool(self._hooks - {"optimizer_step"})
        self._outputs = dict[str, Any]()  # of the rank's last batch, for the script's hooks after the update
        if BATCH_END in self._hooks:
            catching_up.hold(self._runtime.job, "training_step's outputs", self._outputs)
        self._is_only_for_hooks = False  # the slot has this rank's batch, but another one is computed first
        self._has_zeroed = False  # Lightning has counted a call of `zero_grad` in this pass
        self._phase = ExitStack()  # the contexts of a slot's transfer, or of its hooks before or after the closure

    def install(self, until_teardown: ExitStack) -> None:
        """Patch the Trainer's loop until the teardown, so that each iteration computes the job's batches."""
        loop = self._epoch_loop
        until_teardown.enter_context(shadowed(loop, advance=partial(self._advance, loop.advance)))
        until_teardown.enter_context(
            shadowed(loop.automatic_optimization, _make_closure=partial(self._closure_of_slot))
        )

    def _advance(self, plain_advance: Callable[[Any], None], fetcher: Any) -> None:
        """Run an iteration of the loop. A stop waits for the step's end, as the others need this worker's batches."""
        trainer = self._trainer
        trainer.should_stop = trainer.should_stop or self._should_stop
        with self._phase:
            try:
                plain_advance(fetcher)
            except StopIteration:
                if self.is_within_batches:
                    raise NotElastic("a hook", BATCH_START, *SKIPS_BATCHES) from None
                raise
        self._should_stop = self._has_further_slot and trainer.should_stop and trainer.fit_loop._can_stop_early
        if self._should_stop:
            role.tell(STOPS_LATER)
            trainer.should_stop = False

    @property
    def is_within_batches(self) -> bool:
        """Whether a step has begun whose gradients aren't summed yet."""
        return self.step is not None and not self._is_summed

    def rewind(self, loop_state: dict[str, Any]) -> None:
        """Reset the counters in a saved fit loop's state to the step's start, if that step is not complete yet.

        That is so within the step's batches, and after an error that has come before the update. After a later error
        the step counts, and so does an epoch that it ends.
        """
        has_no_update = self._trainer.interrupted and self.step is not None and self._runtime.is_before_update
        if self.is_within_batches or has_no_update:
            loop_state.update(copy.deepcopy(self._progress_before_step))
        elif self._trainer.interrupted and self.step is not None and self.step.ends_epoch:
            self._count_epoch(loop_state)

    def _count_epoch(self, loop_state: dict[str, Any]) -> None:
        """Move saved counters past the step's epoch, which would otherwise end again with the next step."""
        done = self._epoch_of_step + 1
        begun = done + (done != self._trainer.max_epochs)
        epochs = {"ready": begun, "started": begun, "processed": done, "completed": done}
        loop_state["epoch_progress"] = {"total": epochs, "current": {**epochs}}
        total = dict.fromkeys(epochs, loop_state[BATCH_PROGRESS]["total"]["ready"])
        loop_state[BATCH_PROGRESS] = {"total": total, "current": dict.fromkeys(epochs, 0), "is_last_batch": False}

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
        """Begin an optimizer step, and yield a batch to Lightning's loop for each accumulation substep (slot).

        `ends_data` says that a loader without a length ends with this step.
        """
        if (accumulate := self._trainer.accumulate_grad_batches) != self._num_slots:
            reason = f"was {self._num_slots} when the training began, and a run keeps the size of its steps"
            raise NotElastic("Trainer(accumulate_grad_batches)", accumulate, reason, "call `fit` anew for another size")
        self.step = step
        self._epoch_of_step = self._trainer.current_epoch
        self._first_batch = NO_BATCH
        self._runtime.pause_between_rounds(
            step, opens_rounds=True, has_hooks=bool(self._hooks), shows_gradients=self._has_batch_hooks
        )
        self._progress_before_step = {}  # nothing is counted until the first batch is there
        self._begin_pass()
        self._progress_before_step = {
            BATCH_PROGRESS: self._epoch_loop.batch_progress.state_dict(),
            OPTIMIZER_PROGRESS: self._optimizer_progress.state_dict(),
        }
        update_role()
        self._rows.begin_step()
        num_begun = self._epoch_loop.batch_progress.current.ready
        self._first_index = num_begun - num_begun % self._num_slots
        if ends_data:
            self._show_end_of_data()
        yield self._batch_of_slot()
        while self._has_further_slot:
            self._take_batch()
            yield self._batch_of_slot()

    def _show_end_of_data(self) -> None:
        """Tell the Trainer which batch of this step is the last of its data, as its own look-ahead would."""
        trainer = self._trainer
        fetcher = trainer.fit_loop._data_fetcher
        fetcher.length = min(fetcher.length, self._first_index + self._num_rounds)
        if trainer.num_training_batches == ENDLESS and not isinstance(trainer.val_check_interval, int):
            trainer.val_check_batch = math.inf

    def _begin_pass(self) -> None:
        """Start iterating over the step's batches, and fetch this worker's first.

        This happens again if the optimizer calls its closure more than once.
        """
        self._is_summed = False
        self._has_zeroed = False
        self._batches = iter(self.step)
        with self._outside_of_hooks():
            self._next_batch = next(self._batches, NO_BATCH)

    def _outside_of_hooks(self) -> AbstractContextManager[None]:
        """Return a context that hides the running hook's name, so that the job doesn't see it as a batch's change."""
        return shadowed(self._trainer.lightning_module, _current_fx_name=None)

    def _batch_of_slot(self) -> Any:
        """Return the batch for the next iteration of Lightning's loop, and patch its transfer to the device.

        A worker that has no batch in this accumulation substep gets an already computed one, only for the hooks. A
        batch that is transferred here isn't transferred again by the loop.
        """
        trainer = self._trainer
        self._has_further_slot = False
        self._number_of_result = None
        transfer = _unchanged  # the script's hooks must not transform a batch twice
        own_rank_batch = self._runtime.batch_of_own_rank(self.step) if self._has_batch_hooks else NO_BATCH
        self._is_only_for_hooks = own_rank_batch is not NO_BATCH
        if self._next_batch is NO_BATCH:
            batch = self._first_batch
        elif self._is_only_for_hooks:
            batch = self._on_device(own_rank_batch, 0)
        elif distance := self._index - self._epoch_loop.batch_progress.current.ready:
            batch = self._on_device(self._next_batch, distance)
        else:
            batch, transfer = self._next_batch, trainer.strategy.batch_to_device
        if transfer is _unchanged:
            self._phase.enter_context(shadowed(trainer.lightning_module, _on_before_batch_transfer=_unchanged))
        self._phase.enter_context(refusing_gradient_reads(trainer.lightning_module, *TRANSFER))
        self._phase.enter_context(shadowed(trainer.strategy, batch_to_device=partial(self._open_round, transfer)))
        return batch

    def _open_round(self, transfer: Callable[..., Any], batch: Any, **options: Any) -> Any:
        """Transfer a batch in place of `batch_to_device`, and start watching the hooks that run before the closure.

        Hooks such as `on_train_batch_start` don't run for a batch taken over from a failed worker. So it is reported if
        they change the batch or the module, or read `.grad`.
        """
        self._phase.close()
        module = self._trainer.lightning_module
        with refusing_gradient_reads(module, *TRANSFER):
            batch = transfer(batch, **options)
        slot = self._epoch_loop.batch_progress.current.ready - self._first_index
        has_hooks = BATCH_START in self._hooks or ("optimizer_step" in self._hooks and slot + 1 == self._num_rounds)
        with self._outside_of_hooks():
            self._phase.enter_context(self._runtime.opening_round(self.step, has_hooks=has_hooks))
        update_role()
        if BATCH_START in self._hooks and self._ranks > 1:
            self._phase.enter_context(watching_batch(batch))
        shows_gradients = self._has_batch_hooks and slot > 0 and not self._trainer.strategy.is_sharded
        if has_hooks and not shows_gradients:
            self._phase.enter_context(refusing_gradient_reads(module, *self._hooks - {AFTER_BACKWARD, BATCH_END}))
        if has_hooks and slot:
            self._watch_module()
        return batch

    def _watch_module(self) -> None:
        """Report a difference if the hooks that follow change the module's weights or buffers."""
        if self._ranks > 1 and not catching_up.is_catching_up(self._runtime.job):
            is_due = self.step.number.bit_count() == 1  # only at powers of two, as it waits for the device
            self._phase.enter_context(watching_module(self._trainer.lightning_module, compares_values=is_due))

    def _on_device(self, batch: Any, distance: int) -> Any:
        """Transfer a batch as the Trainer's loop does, with that loop's counters moved by `distance`."""
        with self._counters_moved(distance):
            return transferred(self._trainer, batch)

    # -- as the closure ----------------------------------------------------------------------------------------

    def _closure_of_slot(self, kwargs: OrderedDict, optimizer: Any, batch_idx: int) -> Closure:
        """Return the closure for one accumulation substep (slot), in place of Lightning's `_make_closure`.

        The closure of the step's last substep also reduces the gradients over the workers.
        """
        if self._first_batch is NO_BATCH:
            self._first_batch = kwargs["batch"]
        self._has_further_slot = self._epoch_loop._should_accumulate()
        compute = self._accumulate if self._has_further_slot else self._finish_pass
        return _SlotClosure(partial(compute, kwargs["batch"], optimizer))

    @property
    def _distance(self) -> int:
        """The number of rounds by which the job's present batch is ahead of the loop's iteration; may be negative."""
        return self._index - self._epoch_loop.batch_idx

    def _accumulate(self, batch: Any, optimizer: Any) -> tuple[ClosureResult, torch.Tensor | None]:
        """Compute this worker's batches of an accumulation substep before the last; return its result and its loss."""
        self._compute_up_to_pause(batch, optimizer)
        update_role()
        if self._has_batch_hooks:
            self._log.show_batch()
            self._watch_module()
            if self._trainer.strategy.is_sharded:
                module = self._trainer.lightning_module
                self._phase.enter_context(refusing_gradient_reads(module, AFTER_BACKWARD, BATCH_END))
            self._after_backward()
        return self._result, self._result.loss

    def _finish_pass(self, batch: Any, optimizer: Any) -> tuple[ClosureResult, torch.Tensor | None]:
        """Compute the step's remaining batches and reduce the gradients; return the closure's result and the mean loss.

        An optimizer that calls its closure again, as LBFGS does, gets a further pass over the whole step.
        """
        step = self.step
        if self._is_summed and not self._runtime.step_is_abandoned:
            self._begin_pass()
            if self._next_batch is not NO_BATCH:
                batch = self._on_device(self._next_batch, self._distance - 1)
                self._is_only_for_hooks = False
        while not self._is_summed:
            self._compute_up_to_pause(batch, optimizer)
        if world.is_replacing and BATCH_END in self._hooks:
            self._result.extra = {**self._outputs}
            self._result.loss = self._result.extra.pop("loss", None)
        self._runtime.scale_gradients(self._num_rounds)  # the job takes the mean, and Lightning has divided each loss
        update_role()
        self._rows.end_batches()
        # Lightning weighs logged values by the size of its batch, and an epoch's last one may be smaller.
        with shadowed(self._epoch_loop._results, batch=self._first_batch, batch_size=None):
            self._log.end_step(step, is_abandoned=self._runtime.step_is_abandoned)
        self._after_backward()
        while self.after_batches:
            self.after_batches.pop(0)()
        return self._result, torch.tensor(step.means.get("loss", math.nan), device=self._trainer.strategy.root_device)

    def _after_backward(self) -> None:
        """Call the `on_after_backward` hooks that the slot's batch has left out, unless it had no backward pass."""
        if AFTER_BACKWARD in self._hooks and self._result.loss is not None and not self._runtime.step_is_abandoned:
            self._trainer.precision_plugin.post_backward(self._result.loss, self._trainer.lightning_module)

    def _without_after_backward(self) -> AbstractContextManager[None]:
        if AFTER_BACKWARD not in self._hooks:
            return nullcontext()
        return shadowed(self._trainer.precision_plugin, post_backward=lambda loss, _: loss.detach())

    def _compute_up_to_pause(self, batch: Any, optimizer: Any) -> None:
        """Run forward and backward for this worker's batches, up to the end of the current accumulation substep.

        These are `batch` and any that it has taken over from failed workers.
        """
        with self._outside_of_hooks():
            self._phase.close()
        update_role()
        if self._next_batch is not NO_BATCH:
            batch = self._on_device(self._next_batch, self._distance - 1) if self._is_only_for_hooks else batch
            self._compute(batch, optimizer)
        while self._take_batch():
            self._compute(self._on_device(self._next_batch, self._distance - 1), optimizer)

    def _take_batch(self) -> bool:
        """Fetch this worker's next batch; return False at the end of an accumulation substep, or of the whole step."""
        with self._counters_kept(), self._outside_of_hooks():  # a sharded recovery restores the step's first counters
            batch = next(self._batches, NO_BATCH)
        self._is_summed = batch is NO_BATCH
        self._next_batch = NO_BATCH if self._runtime.is_pause(batch) else batch
        return self._next_batch is not NO_BATCH

    def _compute(self, batch: Any, optimizer: Any) -> None:
        """Run Lightning's own closure (forward and backward) for a batch, with the `batch_idx` that it has on its rank.

        The result of this worker's own batch is kept for `on_train_batch_end`.
        """
        loop = self._epoch_loop
        optimization = loop.automatic_optimization
        self._next_batch = NO_BATCH
        evaluations.begin_batch()
        self._log.begin_batch(self.step)
        with self._counters_moved(self._distance):
            kwargs = loop._build_kwargs(OrderedDict(), batch, loop.batch_idx)
            closure = type(optimization)._make_closure(optimization, kwargs, optimizer, loop.batch_idx)
            # Even a step's only batch lacks the last step's gradients, which Lightning zeroes after `training_step`.
            hooks = BEFORE_ZERO_GRAD + (AROUND_BACKWARD if len(self.step.batches) > 1 else ())
            with (
                refusing_gradient_reads(self._trainer.lightning_module, *hooks),
                self._counting_one_zeroing(),
                self._without_after_backward(),
            ):
                loss = closure()
        if self._number_of_result in (None, number := self._runtime.batch_in_step):
            self._number_of_result = number if self._runtime.is_own_batch else None
            self._result = closure.consume_result()
            self._result.closure_loss = None  # frees its graph
            if BATCH_END in self._hooks:
                self._outputs.clear()
                self._outputs.update(self._result.asdict())
        if loss is not None:
            self.step.log(loss=loss * self._num_slots)  # undoes Lightning's division by the accumulation

    # -- the loop's counters -----------------------------------------------------------------------------------

    @contextmanager
    def _counting_one_zeroing(self) -> Generator[None]:
        """Let Lightning count only the first `zero_grad` of a pass, however many batches this worker computes."""
        counters = self._optimizer_progress.optimizer.zero_grad
        before = dict(vars(counters.total)), dict(vars(counters.current))
        yield
        if self._has_zeroed:
            vars(counters.total).update(before[0])
            vars(counters.current).update(before[1])
        self._has_zeroed |= vars(counters.total) != before[0]

    @contextmanager
    def _counters_kept(self) -> Generator[None]:
        """Restore the loop's counters of batches after this context."""
        progress = self._epoch_loop.batch_progress
        fetcher = self._trainer.fit_loop._data_fetcher
        with (
            shadowed(progress, is_last_batch=progress.is_last_batch),
            shadowed(progress.total, **vars(progress.total)),
            shadowed(progress.current, **vars(progress.current)),
            shadowed(fetcher, fetched=fetcher.fetched),
        ):
            yield

    @contextmanager
    def _counters_moved(self, distance: int) -> Generator[None]:
        """Advance the loop's batch counters by `distance` in this context, and set `is_last_batch` to match."""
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
