"""The schedules of a config. They are functions of the step, so no state of theirs needs saving."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, TypeIs

import torch
from torch.optim.lr_scheduler import LRScheduler

from elaswave.base.plugins import import_named
from elaswave.config import Config, Optimizer, Rates
from elaswave.errors import ConfigError

Schedule = Callable[[torch.optim.Optimizer], Any] | LRScheduler
"""A function that makes an optimizer's scheduler, or a scheduler made for the optimizer that is sharded."""
ConfigSchedule = Callable[[torch.optim.Optimizer], Any]


def is_scheduler(schedule: object) -> TypeIs[LRScheduler]:
    return not isinstance(schedule, type) and hasattr(schedule, "step") and hasattr(schedule, "optimizer")


def schedule_of(config: Config) -> ConfigSchedule:
    """Return a function that makes the config's scheduler: the named one, or else the built-in `WarmupCosine`."""
    settings = config.optimizer
    if settings.scheduler:
        return _named_schedule(settings)
    return partial(WarmupCosine, config=settings, steps=config.training.train_tokens or config.training.steps)


def schedule_for_script_optimizer(config: Config) -> ConfigSchedule | None:
    """Return the schedule that the config sets for an optimizer that the script made; None if it sets nothing."""
    settings = config.optimizer
    if settings.scheduler:
        return _named_schedule(settings)
    set_fields = settings.model_fields_set
    if not set_fields & {"warmup_steps", "warmup_tokens", "schedule", "decay_ratio", "min_lr"}:
        return None
    # What the user has not set must not change the optimizer's own rates.
    neutral: dict[str, Any] = {} if "warmup_steps" in set_fields else {"warmup_steps": 0}
    if not set_fields & {"schedule", "decay_ratio", "min_lr"}:
        neutral["schedule"] = Rates.CONSTANT
    settings = settings.model_copy(update=neutral)
    length = config.training.train_tokens or config.training.steps
    return partial(WarmupCosine, config=settings, steps=length, ends_at_min_lr="min_lr" in set_fields)


class WarmupCosine:
    """A scheduler that applies warm-up and decay to each group's own learning rate.

    In a run of `training.train_tokens`, its steps are tokens.

    With `ends_at_min_lr`, the largest rate decays to `min_lr`, the others in proportion; otherwise each rate decays to
    `min_lr / lr` of itself.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, config: Optimizer, steps: int, *, ends_at_min_lr: bool = False
    ) -> None:
        """Compute each parameter group's peak and final learning rate, and set the rates of the first step."""
        self._groups = optimizer.param_groups
        self._config = config
        self._steps = steps
        self._rates = [float(group["lr"]) for group in self._groups]
        peak = max(self._rates)
        if config.schedule is not Rates.CONSTANT and ends_at_min_lr and peak < config.min_lr:
            raise ConfigError("optimizer.min_lr", config.min_lr, f"must not exceed the optimizer's own rate, {peak}")
        reference_rate = (peak if ends_at_min_lr else config.lr) or 1.0
        self._ends = [config.min_lr * (rate / reference_rate) for rate in self._rates]
        self.jump(1)

    def jump(self, step: int) -> None:
        """Set the learning rates to those of a step, without going through the steps before it."""
        self._step = step
        for group, rate, end in zip(self._groups, self._rates, self._ends, strict=True):
            group["lr"] = rate_at(step, self._steps, self._config, peak=rate, end=end)

    def step(self) -> None:
        self.jump(self._step + 1)


def rate_at(position: int, length: int, config: Optimizer, *, peak: float, end: float) -> float:
    """Return the learning rate at a position in a run: a linear warm-up to `peak`, then the config's decay to `end`.

    `position` and `length` are both steps, or both tokens.
    """
    warmup = config.warmup_tokens or config.warmup_steps
    if position <= warmup:
        return peak * position / warmup
    decay_start = max(warmup, length - round(length * config.decay_ratio))
    if config.schedule is Rates.CONSTANT or position <= decay_start:
        return peak
    progress = (position - decay_start) / max(1, length - decay_start)
    if config.schedule is Rates.LINEAR:
        return end + (peak - end) * (1.0 - progress)
    return end + (peak - end) * 0.5 * (1.0 + math.cos(math.pi * progress))


def _named_schedule(config: Optimizer) -> ConfigSchedule:
    """Return a function that makes the scheduler which `optimizer.scheduler` names, with its options."""
    kind = import_named("optimizer.scheduler", config.scheduler, ())

    def make_scheduler(optimizer: torch.optim.Optimizer) -> Any:
        try:
            return kind(optimizer, **config.scheduler_options)
        except (TypeError, ValueError) as error:
            raise ConfigError("optimizer.scheduler_options", config.scheduler_options, str(error)) from error

    return make_scheduler
