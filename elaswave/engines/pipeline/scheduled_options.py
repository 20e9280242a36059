"""Finds the options that a scheduler gives an optimizer's groups in any step."""

from collections import deque
from collections.abc import Callable, Collection
from types import MethodType
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from elaswave.errors import ConfigError
from elaswave.state.zero.schema import Options, options_of

STEPS_KEPT = 64  # steps whose options are remembered, as a recovery may go back by a few steps

STEPS_TRIED = 1000  # before training begins, so that a schedule that ends too early is refused at once


class ScheduledOptions:
    """The options that a scheduler gives an optimizer's groups, found by running it on a tiny optimizer."""

    def __init__(
        self,
        make: Callable[[], torch.optim.Optimizer],
        schedule: Callable[[torch.optim.Optimizer], Any],
        steps: int,
        excluded_options: Collection[str] = (),
    ) -> None:
        """Make the scheduler and try its first steps, so that one that ends too early is refused before training.

        Args:
            make: makes a tiny optimizer with the same groups as the real one.
            schedule: makes the scheduler for such an optimizer.
            steps: the number of steps of the training.
            excluded_options: entries of the parameter groups that are left out of the results.
        """
        self._make = make
        self._schedule = schedule
        self._steps = steps
        self._excluded_options = excluded_options
        self._restart()
        total = getattr(self._scheduler, "total_steps", None)
        if isinstance(total, int) and total + 1 < steps:  # the scheduler doesn't step after the last step
            raise self._refuse(f"ends after {total} steps; make it for training.steps = {steps}")
        self.at(min(steps, STEPS_TRIED))

    def at(self, step: int) -> Options:
        """Return the options of all groups in a step, running the scheduler from the start if they were forgotten."""
        if step <= self._step - len(self._recent):
            self._restart()
        if hasattr(self._scheduler, "jump") and step > self._step + 1:  # then it needn't go through all steps before
            self._scheduler.jump(step - 1)
            self._step = step - 1
            self._recent.clear()
        while self._step < step:
            self._advance()
            self._recent.append(options_of(self._optimizer, self._excluded_options))
        return self._recent[step - self._step - 1]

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
            raise self._refuse("waits for a metric; use one that depends on the step alone, such as CosineAnnealingLR")
        self._step = 1
        self._recent = deque([options_of(self._optimizer, self._excluded_options)], maxlen=STEPS_KEPT)

    def _advance(self) -> None:
        """Step the learning rate scheduler once; its TypeError or ValueError is reported as an error in the config."""
        try:
            self._scheduler.step()
        except (TypeError, ValueError) as error:
            why = f"fails after step {self._step} of training.steps = {self._steps}: {error}"
            raise self._refuse(why) from error
        self._step += 1

    def _refuse(self, why: str) -> ConfigError:
        return ConfigError("schedule", type(self._scheduler).__name__, why)


def _disable_step(optimizer: torch.optim.Optimizer) -> None:
    """Replace the optimizer's step by a no-op, and suppress the schedulers' warnings about it."""

    def step(self: torch.optim.Optimizer, closure: object = None) -> None: ...

    step._wrapped_by_lr_sched = True  # type: ignore[attr-defined]
    optimizer.step = MethodType(step, optimizer)  # type: ignore[method-assign]
    optimizer._opt_called = True  # type: ignore[attr-defined]
