"""Keeps what needs a whole step from happening between two accumulated batches of Lightning's Trainer.

There the workers have no common state to validate or save. And a failed worker's batches are computed late, so they
would see what a hook has changed meanwhile.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from typing import Any

from elaswave.base import lightning_names
from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.interface.launched import world
from elaswave.integrations.lightning.package import ProgressBar, callbacks
from elaswave.integrations.trainer.attributes import replaced

BATCH_START = "on_train_batch_start"
BATCH_END = "on_train_batch_end"
DECIDING_CALLBACKS = (callbacks.Checkpoint, callbacks.Timer, callbacks.SpikeDetection)  # they save, stop or communicate
ONCE_A_STEP = (
    "runs for each batch under torchrun, but once in a step of {} batches in an elastic job, with the index of its "
    "first or last batch"
)
COUNT_STEPS = "count by trainer.global_step, as in on_before_optimizer_step or optimizer_step"
VALIDATES_LATER = (
    "val_check_interval comes to {} batches, which ends between two accumulated batches. Such a validation waits for "
    "the end of its step, one update later than under torchrun"
)


@contextmanager
def keeping_steps_whole(trainer: Any, *, is_resumed: bool) -> Iterator[None]:
    """Let validations, checkpoints and the script's hooks for batches come only between steps in this context.

    A script that has such hooks and accumulates falls back, or gets a warning.
    """
    loop = trainer.fit_loop.epoch_loop
    accumulate = trainer.accumulate_grad_batches
    if accumulate == 1:
        yield
        return
    hooks = [*_batch_hooks_of_script(trainer)]
    for owner, name in hooks[:1]:
        hook = f"{type(owner).__name__}.{name}"
        difference = NotElastic("Trainer(accumulate_grad_batches)", hook, ONCE_A_STEP.format(accumulate), COUNT_STEPS)
        launched.fall_back_or_warn(difference, is_resumed=is_resumed)
    hooks += [(callback, BATCH_END) for callback in trainer.callbacks if isinstance(callback, DECIDING_CALLBACKS)]
    is_due = {BATCH_START: lambda: loop.batch_idx % accumulate == 0, BATCH_END: lambda: not loop._should_accumulate()}
    with ExitStack() as stack:
        for owner, name in hooks:
            stack.enter_context(replaced(owner, **{name: partial(_call_if, is_due[name], getattr(owner, name))}))
        stack.enter_context(replaced(loop, _should_check_val_fx=partial(_should_validate, loop)))
        yield


def _batch_hooks_of_script(trainer: Any) -> Iterator[tuple[Any, str]]:
    """Yield the owner and name of each hook for training batches that isn't Lightning's own or a progress bar's."""
    owners = [callback for callback in trainer.callbacks if not isinstance(callback, ProgressBar)]
    for owner, name in product([trainer.lightning_module, *owners], (BATCH_START, BATCH_END)):
        if getattr(getattr(owner, name), "__module__", "").partition(".")[0] not in lightning_names.PACKAGES:
            yield owner, name


def _call_if(is_due: Callable[[], bool], hook: Callable[..., Any], *args: Any, **more: Any) -> Any:
    return hook(*args, **more) if is_due() else None


def _should_validate(loop: Any, data_fetcher: Any) -> bool:
    """Return whether a step ends in which a validation has become due. This replaces `_should_check_val_fx`."""
    trainer = loop.trainer
    if loop._should_accumulate():
        return False
    if type(loop)._should_check_val_fx(loop, data_fetcher):
        return True
    if not loop._should_check_val_epoch() or trainer.val_check_batch == math.inf or loop.batch_idx < 0:
        return False
    index = loop.total_batch_idx if trainer.check_val_every_n_epoch is None else loop.batch_idx
    is_overdue = (index + 1) % trainer.val_check_batch <= loop.batch_idx % trainer.accumulate_grad_batches
    if is_overdue:
        world.tell(VALIDATES_LATER.format(trainer.val_check_batch))
    return is_overdue
