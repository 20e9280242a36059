"""Keeps what needs a whole step from happening between two accumulated batches of Lightning's Trainer.

There the workers have no common state to validate or save.

A stop, a save of `ModelCheckpoint` and a validation wait for the step's end. The script's own `trainer.save_checkpoint`
writes at once; with FSDP it writes when the step's batches are computed, and a message says so.

A `val_check_interval` that is a fraction is refused if it ends between two batches. An overridden `on_train_batch_end`
of `ModelCheckpoint`, `Timer` or `SpikeDetection` runs only for a step's last batch. That gets a warning, and so does
`should_stop` between two batches.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from elaswave.errors import NotElastic
from elaswave.integrations.interface.launched import role
from elaswave.integrations.lightning.hook_checks import BATCH_END, hooks_of_script
from elaswave.integrations.lightning.package import callbacks
from elaswave.integrations.trainer.attributes import shadowed

DECIDING_CALLBACKS = (callbacks.Checkpoint, callbacks.Timer, callbacks.SpikeDetection)  # they save, stop or communicate
ONCE_A_STEP = "{} may save or stop, so it runs only for the last of the accumulated batches"
VALIDATES_LATER = (
    "ends between two accumulated batches, where the workers can't validate",
    "give a number of batches that accumulate_grad_batches divides",
)


def keep_steps_whole(trainer: Any, until_teardown: ExitStack) -> None:
    """Let validations, and the callbacks that save or stop, come only between steps until the teardown."""
    loop = trainer.fit_loop.epoch_loop
    if trainer.accumulate_grad_batches == 1:
        return
    if trainer.enable_validation and _validates_within_step(trainer):
        interval = f"{trainer.val_check_batch} batches"
        raise NotElastic("Trainer(val_check_interval)", interval, *VALIDATES_LATER)
    for owner, name in hooks_of_script(trainer, BATCH_END):
        if isinstance(owner, DECIDING_CALLBACKS):
            role.tell(ONCE_A_STEP.format(f"{type(owner).__name__}.{name}"))
    for callback in trainer.callbacks:
        if isinstance(callback, DECIDING_CALLBACKS):
            hook = partial(_call_at_step_end, loop, callback.on_train_batch_end)
            until_teardown.enter_context(shadowed(callback, on_train_batch_end=hook))
    until_teardown.enter_context(shadowed(loop, _should_check_val_fx=partial(_should_validate, loop)))


def _validates_within_step(trainer: Any) -> bool:
    """Return whether the interval of validations ends between two accumulated batches before the epoch's end."""
    interval = trainer.val_check_batch
    return interval < trainer.num_training_batches and interval % trainer.accumulate_grad_batches > 0


def _call_at_step_end(loop: Any, hook: Callable[..., None], *args: Any, **more: Any) -> None:
    if not loop._should_accumulate():
        hook(*args, **more)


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
    # True if an interval has ended at one of this step's batches.
    return (index + 1) % trainer.val_check_batch <= loop.batch_idx % trainer.accumulate_grad_batches
