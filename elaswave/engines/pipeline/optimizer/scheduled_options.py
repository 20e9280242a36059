"""Finds the options that a scheduler gives an optimizer's groups in any step.

A scheduler of torch can only step forward. So its state is saved at times, and survivors, new workers and resumed runs
go on from a recent one. Without such a state, it is run from step 1, which gives the same bits.
"""

import copy
import json
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from types import MethodType, SimpleNamespace
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from elaswave.core.identity import digest_of, text_of
from elaswave.engines.pipeline.optimizer.scheduler_state import State, set_state, state_of
from elaswave.errors import ConfigError
from elaswave.state.zero.schema import Options, options_of

STEPS_KEPT = 64  # steps whose options are remembered, as a recovery may go back by a few steps

STEPS_TRIED = 1000  # before training begins, so that a schedule that ends too early is refused at once

STEPS_BEHIND_MAX = 4 * STEPS_KEPT  # by which a state that is kept lies before the job's step


class ScheduledOptions:
    """The options that a scheduler gives an optimizer's groups, found by running it on a tiny optimizer.

    Attributes:
        beginning: a digest of the scheduler and the options before the first step.
    """

    def __init__(
        self,
        make: Callable[[], torch.optim.Optimizer],
        schedule: Callable[[torch.optim.Optimizer], Any],
        steps: int,
        excluded_options: Collection[str] = (),
        job_step: Callable[[], int] = int,
    ) -> None:
        """Make the scheduler and try its first steps, so that one that ends too early is refused before training.

        Args:
            make: makes a tiny optimizer with the same groups as the real one.
            schedule: makes the scheduler for such an optimizer.
            steps: the number of steps of the training.
            excluded_options: entries of the parameter groups that are left out of the results.
            job_step: returns the last committed step; a script may ask for the options of any other.
        """
        self._make = make
        self._schedule = schedule
        self.steps = steps
        self._excluded_options = excluded_options
        self._job_step = job_step
        self._states = dict[int, State]()  # by step
        self._restart()
        self._twin = self._scheduler  # a second instance, never stepped, shows what all instances share
        self._restart()
        total = getattr(self._scheduler, "total_steps", None)
        if isinstance(total, int) and total + 1 < steps:  # the scheduler doesn't step after the last step
            raise self._refuse(f"ends after {total} steps; make it for training.steps = {steps}, or step it yourself")
        first_state = self._state()
        self.beginning = digest_of(first_state)
        tried = self.at(min(steps, STEPS_TRIED))
        self._identity = digest_of([first_state, text_of(tried)])  # a resumed run may have another schedule

    def at(self, step: int) -> Options:
        """Return the options of all groups in a step, running the scheduler from the nearest earlier state."""
        is_forgotten = step <= self._step - len(self._recent)
        if is_forgotten or (step > self._step + STEPS_KEPT and self._last_saved_step(step) > self._step):
            self._go_to(self._last_saved_step(step))
        if hasattr(self._scheduler, "jump") and step > self._step + 1:  # then it needn't go through all steps before
            self._scheduler.jump(step - 1)
            self._step = step - 1
            self._recent.clear()
        while self._step < step:
            self._advance()
            self._recent.append(options_of(self._optimizer, self._excluded_options))
        return self._recent[step - self._step - 1]

    def scheduler_at(self, step: int) -> Any:
        """Return the scheduler as it is in a step, until the next call."""
        if step < self._step:
            self._go_to(self._last_saved_step(step))
        self.at(step)
        return self._scheduler

    def set_scheduler(self, scheduler: Any, step: int) -> None:
        """Put the script's `scheduler` into its state at `step`: in place if possible, or else by a deep copy."""
        source = self.scheduler_at(step)
        no_groups: Any = SimpleNamespace(param_groups=())
        state = state_of(no_groups, source, self._twin)
        if not (state and set_state(no_groups, scheduler, self._twin, state)):
            in_place_of = {id(self._optimizer): scheduler.optimizer, id(source): scheduler}
            vars(scheduler).update(copy.deepcopy(vars(source), in_place_of))

    def known_step(self, step: int) -> int:
        """Return the step of the state that `state_for` gives, or 0 if there is none."""
        return self._last_saved_step(step - STEPS_KEPT)

    def state_for(self, step: int) -> str:
        """Return, as JSON, a saved state from which another process can soon reach `step`; empty if there is none."""
        known = self.known_step(step)
        return json.dumps([self._identity, known, self._states[known]]) if known else ""

    def adopt(self, text: str) -> None:
        """Take another process's `state_for`, unless that is of another schedule, or damaged."""
        with suppress(ValueError, TypeError, RecursionError):
            identity, step, state = json.loads(text)
            if identity == self._identity and type(step) is int and step > 0 and state:
                self._states[step] = state

    def _last_saved_step(self, step: int) -> int:
        """Return the latest step up to `step` whose state is saved; 0 if there is none."""
        return max((known for known in self._states if known <= step), default=0)

    def _state(self) -> State:
        """Return the scheduler's present state; None if it needs none, or if that can't be read."""
        return None if hasattr(self._scheduler, "jump") else state_of(self._optimizer, self._scheduler, self._twin)

    def _save_state(self) -> None:
        """Save the scheduler's state if it is near the job's step, and drop saved states that no longer are."""
        needed = range(self._job_step() - STEPS_BEHIND_MAX, self._job_step() + STEPS_KEPT + 1)
        if self._step in needed and (state := self._state()):
            self._states = {step: self._states[step] for step in self._states if step in needed} | {self._step: state}

    def _go_to(self, step: int) -> None:
        """Make a new scheduler with the state saved at `step`; it stays at step 1 if `step` is 0, or loading fails."""
        self._restart()
        if step and set_state(self._optimizer, self._scheduler, self._twin, self._states[step]):
            self._step = step
            self._recent[0] = options_of(self._optimizer, self._excluded_options)
        elif step:
            self._states.clear()
            self._restart()

    def _restart(self) -> None:
        """Go back to step 1 with a new tiny optimizer and scheduler, as a scheduler can't step backwards."""
        self._optimizer = self._make()
        _disable_step(self._optimizer)
        try:
            self._scheduler = self._schedule(self._optimizer)
        except ConfigError:
            raise
        except (TypeError, ValueError, KeyError) as error:
            name = getattr(self._schedule, "__name__", "")
            raise ConfigError("schedule", name, f"cannot be made: {error}") from error
        if isinstance(self._scheduler, ReduceLROnPlateau):
            raise self._refuse("waits for a metric; make it for an optimizer of the script, and step it there")
        self._step = 1
        self._recent = deque([options_of(self._optimizer, self._excluded_options)], maxlen=STEPS_KEPT)

    def _advance(self) -> None:
        """Step the learning rate scheduler once; its TypeError or ValueError is reported as an error in the config."""
        try:
            self._scheduler.step()
        except (TypeError, ValueError) as error:
            why = f"fails after step {self._step} of training.steps = {self.steps}: {error}"
            raise self._refuse(why) from error
        self._step += 1
        if self._step % STEPS_KEPT == 0:
            self._save_state()

    def _refuse(self, why: str) -> ConfigError:
        return ConfigError("schedule", type(self._scheduler).__name__, why)


def _disable_step(optimizer: torch.optim.Optimizer) -> None:
    """Replace the optimizer's step by a no-op, and suppress the schedulers' warnings about it."""

    def step(self: torch.optim.Optimizer, closure: object = None) -> None: ...

    step._wrapped_by_lr_sched = True  # type: ignore[attr-defined]
    optimizer.step = MethodType(step, optimizer)  # type: ignore[method-assign]
    optimizer._opt_called = True  # type: ignore[attr-defined]
