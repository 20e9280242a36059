"""Runs the job's steps in the Trainer's own loop.

That loop calls all hooks, clips, and steps the optimizer. It always has a rank's number of substeps, so the hooks run
equally often on all workers. Where it calls `training_step`, a worker computes what the job gives it: its own batch,
and in a smaller job some of the missing ranks'. The loop is entered for each step, as the job may repeat or skip steps.
"""

import math
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
import transformers.trainer
from accelerate.data_loader import DataLoaderStateMixin
from accelerate.state import GradientState

from elaswave.errors import NotElastic
from elaswave.integrations.interface import catching_up
from elaswave.integrations.interface.launched import role
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.trainer.attributes import Proxy
from elaswave.integrations.trainer.progress import Progress
from elaswave.integrations.trainer.steps import StepAbandoned, TrainerSteps, leave_if_abandoned
from elaswave.job import Job
from elaswave.script.loop.steps.step import Step

STOPS = ("should_training_stop", "should_epoch_stop")
OTHER_LOOP = "would replace the elastic loop", "change training_step, or use a callback"
LEAVES_EPOCH = "an epoch can't be left before its end", "set should_training_stop, or a smaller max_steps"


class _EpochGoesOn(Exception):
    """Raised to leave the Trainer's loop after a step, before that loop would end the epoch."""


def stock_function_of(run_epoch: Any) -> Callable[..., None]:
    """Return the function behind the inherited `_run_epoch`; raise NotElastic unless it is transformers' own."""
    function = run_epoch.__func__
    if function.__globals__ is not vars(transformers.trainer):
        raise NotElastic("Trainer._run_epoch", function.__qualname__, *OTHER_LOOP)
    return function


@dataclass(eq=False)
class StockStep:
    """One step in the Trainer's loop.

    Attributes:
        update_role: tells the callbacks whether this is the main worker.
        after_step: called when the step has been logged, evaluated and saved.
    """

    trainer: Any
    job: Job
    step: Step
    computation: TrainerSteps
    progress: Progress
    update_role: Callable[[], None]
    after_step: Callable[[], None]
    _rounds: Iterator[None] = field(init=False)  # set by `run`
    _epoch_after: float = field(init=False)  # likewise
    _deferred_stops: dict[str, bool] = field(init=False, default_factory=dict)

    def run(self, run_epoch: Callable[..., None], *, model: Any, steps_in_epoch: int, **arguments: Any) -> bool:
        """Run the step in `run_epoch`, the Trainer's function, and return whether that has ended the epoch, too.

        Raises StepAbandoned if a worker of a sharded model fails meanwhile.
        """
        step = self.step
        self.progress.resume()
        leave_if_abandoned(self.job)
        self.update_role()
        self._rounds = self.computation.compute(model, step)
        self._epoch_after = step.epoch + math.ceil(step.batches.stop / self.computation.ranks) / steps_in_epoch
        arguments |= {
            "epoch": step.epoch,
            "train_dataloader": (),
            "steps_in_epoch": self.computation.substeps_in(step),
            "num_update_steps_per_epoch": 1,
            "resume_from_checkpoint": None,  # the job skips the batches, and seeds each
        }
        state = self.trainer.state
        steps_before = state.global_step
        try:
            run_epoch(self._view_of_trainer(), model=model, **arguments)
        except _EpochGoesOn:
            return False
        except Exception as error:
            if not (isinstance(error, StepAbandoned) or Runtime(self.job).is_before_update):
                state.global_step = steps_before + 1  # the checkpoint after this error counts the step
                state.epoch = self._epoch_after
            raise
        return True

    def _view_of_trainer(self) -> Proxy:
        """Return the proxy that the Trainer's loop gets as `self`, which routes its main calls to this object."""
        handler = Proxy(
            self.trainer.callback_handler,
            on_substep_end=self._end_substep,
            on_step_end=self._end_step,
            on_epoch_end=self._end_epoch,
        )
        return Proxy(
            self.trainer,
            callback_handler=handler,
            get_batch_samples=self._sample,
            training_step=self._compute_round,
            _get_grad_norm=self._note_norm,
            _get_learning_rate=self._note_rate,
            _maybe_log_save_evaluate=self._log_save_evaluate,
            # These are counted with each batch and summed with the gradients, so that none is lost with a rank.
            _tr_loss=torch.zeros((), device="cpu"),
            current_flos=0,
            floating_point_ops=lambda _: 0,
            _track_num_input_tokens=lambda _: None,
        )

    # -- the substeps ------------------------------------------------------------------------------------------

    def _sample(self, *_: Any) -> tuple[list[None], None]:
        """Return a placeholder for each substep, as a failure may yet change which batches this worker computes."""
        with _as_if_iterated(self.trainer.callback_handler.train_dataloader, self.step):
            self.computation.sample(self.step)
        return [None] * self.computation.substeps_in(self.step), None

    def _compute_round(self, *_: Any) -> torch.Tensor:
        """Replace `training_step`: compute this worker's batches until hooks are due, or to the step's end."""
        vars(self.trainer.control).update(self._deferred_stops)
        gradient_state = self.trainer.accelerator.gradient_state
        is_last = gradient_state.sync_gradients
        next(self._rounds, None)
        gradient_state._set_sync_gradients(is_last)
        self.update_role()
        return torch.zeros((), device="cpu")  # `TrainerSteps` adds up the real loss

    def _end_substep(self, *arguments: Any) -> Any:
        """Call `on_substep_end`. A stop waits for the step's end, as the other workers need this one's batches."""
        control = self.trainer.callback_handler.on_substep_end(*arguments)
        self._deferred_stops = {name: True for name in STOPS if getattr(control, name)}
        vars(control).update(dict.fromkeys(STOPS, False))
        return control

    # -- after the update --------------------------------------------------------------------------------------

    def _note_norm(self, *args: Any, **more: Any) -> Any:
        """Replace `_get_grad_norm`: return the norm, and keep it for logging. A replacement gets a recorded one."""
        norm = catching_up.logged_norm(self.job, self.trainer._get_grad_norm(*args, **more))
        self.progress.last_update = norm, None
        return norm

    def _note_rate(self) -> Any:
        rate = self.trainer._get_learning_rate()
        self.progress.last_update = self.progress.last_update[0], rate
        return rate

    def _end_step(self, *arguments: Any) -> Any:
        """Call `on_step_end` as a task of the main worker, as callbacks may write there."""
        leave_if_abandoned(self.job)
        self.trainer.state.epoch = self._epoch_after
        role.claim_main_task(do_all_wait=False)
        self.update_role()
        control = self.trainer.callback_handler.on_step_end(*arguments)
        role.end_main_tasks()
        leave_if_abandoned(self.job)
        return control

    def _log_save_evaluate(self, _loss: Any, _norm: Any, *rest: Any, **more: Any) -> None:
        """Call the Trainer's `_maybe_log_save_evaluate` with the job's loss, gradient norm and learning rate.

        The loop's own values would be wrong in a new main worker, which has only replayed the step.
        """
        trainer = self.trainer
        norm, more["learning_rate"] = self.progress.last_update
        trainer._maybe_log_save_evaluate(trainer._tr_loss, norm, *rest, **more)

    def _end_epoch(self, *arguments: Any) -> Any:
        """Call `on_epoch_end` if the epoch or the training ends with this step; otherwise leave the loop."""
        self.after_step()
        control = self.trainer.control
        if self.step.ends_epoch or control.should_training_stop:
            return self.trainer.callback_handler.on_epoch_end(*arguments)
        if control.should_epoch_stop:
            raise NotElastic("control.should_epoch_stop", True, *LEAVES_EPOCH)
        raise _EpochGoesOn


@contextmanager
def _as_if_iterated(loader: Any, step: Step) -> Generator[None]:
    """Make a prepared loader look to Accelerate as if it yielded a step's batches, which the job reads itself."""
    if not isinstance(loader, DataLoaderStateMixin):
        yield
        return
    gradient_state = GradientState()
    if gradient_state.active_dataloader is not loader:
        gradient_state._add_dataloader(loader)
    loader.end_of_dataloader = False
    yield
    loader.end_of_dataloader = step.ends_epoch
