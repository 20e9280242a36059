"""The `optimizer` and `scheduler` sections of a DeepSpeed config, as objects of torch. DeepSpeed isn't imported.

Adam and AdamW are fused on GPUs. Schedulers give DeepSpeed's rates, but the Trainer logs the rate that a step has used;
with DeepSpeed it logs that of the next step.
"""

import dataclasses
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from elaswave.base.config_keys import AUTO
from elaswave.base.foreign_code import signature_of
from elaswave.engines.deepspeed.settings import torch_optimizer_of
from elaswave.errors import ConfigError, NotElastic

Section = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class _Warmup:
    """The warm-up of DeepSpeed's schedulers, with its names and defaults.

    DeepSpeed counts iterations from -1, so its first two rates are equal.
    """

    warmup_num_steps: int = 1000
    warmup_type: str = "log"

    @property
    def warmup_end(self) -> int:
        return max(2, self.warmup_num_steps)

    def warmed_share(self, iteration: int) -> float:
        """Return how far the learning rate has risen at an iteration of the warm-up, from 0 to 1."""
        if self.warmup_type == "linear":
            return max(0, iteration) / self.warmup_end
        return 1.0 / math.log(self.warmup_end) * math.log(max(0, iteration) + 1)


@dataclass(frozen=True, kw_only=True)
class WarmupLR(_Warmup):
    warmup_min_lr: float = 0.0
    warmup_max_lr: float | None = None

    def rate(self, iteration: int, optimizer_rate: float) -> float:
        peak = optimizer_rate if self.warmup_max_lr is None else self.warmup_max_lr
        share = self.warmed_share(iteration) if iteration < self.warmup_end else self.share_after_warmup(iteration)
        return self.warmup_min_lr + (peak - self.warmup_min_lr) * share

    def share_after_warmup(self, iteration: int) -> float:
        return 1.0


@dataclass(frozen=True, kw_only=True)
class WarmupDecayLR(WarmupLR):
    total_num_steps: int
    warmup_max_lr: float | None = 0.001

    def share_after_warmup(self, iteration: int) -> float:
        return max(0, self.total_num_steps - iteration) / max(1, self.total_num_steps - self.warmup_end)


@dataclass(frozen=True, kw_only=True)
class WarmupCosineLR(_Warmup):
    total_num_steps: int
    warmup_min_ratio: float = 0.0
    cos_min_ratio: float = 0.0001

    def rate(self, iteration: int, optimizer_rate: float) -> float:
        """Return the learning rate at `iteration`: a warm-up to `optimizer_rate`, followed by a cosine decay."""
        if iteration < 0:
            return 0.0
        if iteration < self.warmup_end:
            floor, share = self.warmup_min_ratio, self.warmed_share(iteration)
        else:
            progress = min(1.0, (iteration - self.warmup_end + 1) / max(1, self.total_num_steps - self.warmup_end))
            floor, share = self.cos_min_ratio, (1 + math.cos(math.pi * progress)) / 2
        return optimizer_rate * (floor + (1.0 - floor) * share)


SCHEDULES = {kind.__name__: kind for kind in (WarmupLR, WarmupDecayLR, WarmupCosineLR)}


class DeepSpeedSchedule(LRScheduler):
    """A scheduler of torch with the rates of one of DeepSpeed's. Its state holds plain values, for `weights_only`."""

    def __init__(self, optimizer: torch.optim.Optimizer, name: str, options: Section) -> None:
        self.name = name
        self.options = dict(options)
        super().__init__(optimizer)

    def get_lr(self) -> list[Any]:
        schedule = SCHEDULES[self.name](**self.options)
        return [schedule.rate(self.last_epoch - 1, float(rate)) for rate in self.base_lrs]  # DeepSpeed counts from -1


def make_optimizer(
    section: Section, parameters: Iterable[torch.Tensor], auto: Section, device_type: str = "cpu"
) -> torch.optim.Optimizer:
    """Build the optimizer of torch that the `optimizer` section of a DeepSpeed config names.

    As in DeepSpeed, all parameters are one group, and Adam is fused on a GPU, where torch's would copy a moment.

    Args:
        auto: the values that "auto" stands for, by name, such as "lr".
        device_type: where the optimizer's state will be.
    """
    name, options = torch_optimizer_of(section)
    if name.startswith("Adam") and device_type == "cuda":
        options["fused"] = True
    return getattr(torch.optim, name)(parameters, **_filled("optimizer", options, auto))


def make_scheduler(section: Section, optimizer: torch.optim.Optimizer, auto: Section) -> LRScheduler:
    """Build the scheduler that the `scheduler` section names; step it after each step of the optimizer.

    `auto` is as for `make_optimizer`, with names such as "total_num_steps".
    """
    return DeepSpeedSchedule(optimizer, section["type"], _filled("scheduler", section.get("params", {}), auto))


def check_sections(optimizer: Any, scheduler: Any) -> None:
    """Raise ConfigError if the `optimizer` or `scheduler` section asks for what torch has no counterpart of."""
    if optimizer is not None:
        name, options = torch_optimizer_of(optimizer)
        _check_names("optimizer", options, [*signature_of(getattr(torch.optim, name)).parameters][1:])
    if scheduler is not None:
        kind = SCHEDULES.get(str(scheduler.get("type")))
        if kind is None:
            reason = "is not elastic"
            raise NotElastic("scheduler.type", scheduler.get("type"), reason, f"use one of {', '.join(SCHEDULES)}")
        fields = dataclasses.fields(kind)
        options = scheduler.get("params", {})
        _check_names("scheduler", options, [field.name for field in fields])
        for field in fields:
            if field.default is dataclasses.MISSING and field.name not in options:
                raise ConfigError(f"scheduler.params.{field.name}", None, 'give a number, or "auto"')


def _check_names(key: str, options: Section, known: list[str]) -> None:
    for name in sorted(options.keys() - {*known}):
        raise NotElastic(f"{key}.params.{name}", options[name], "unknown", f"use {', '.join(known)}")


def _filled(key: str, options: Section, auto: Section) -> dict[str, Any]:
    """Return the options with each "auto" replaced by its value in `auto`; raise ConfigError if that has none."""
    for name, value in options.items():
        if value == AUTO and name not in auto:
            raise ConfigError(f"{key}.params.{name}", AUTO, "the framework has no value for it; give a number")
    return {name: auto[name] if value == AUTO else value for name, value in options.items()}
