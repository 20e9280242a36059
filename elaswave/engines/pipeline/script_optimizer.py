"""Refuses what a script does to its optimizer in plain torch, but what would have no effect on a pipeline."""

from traceback import walk_tb
from typing import Any, NoReturn

import torch
from torch.optim.lr_scheduler import LRScheduler

from elaswave.core.identity import text_of
from elaswave.errors import ConfigError
from elaswave.state.zero.schema import Options, options_of

USE_SCHEDULE = (
    "the script can't set this, as any worker must know the options of any step; give job.shard a scheduler, such as "
    "schedule=LambdaLR(optimizer, function_of_step)"
)


class FixedOptions(dict[str, Any]):
    """The options of a parameter group, as the optimizer's handle shows them."""

    def __setitem__(self, name: str, value: Any) -> NoReturn:
        raise ConfigError(f"param_groups.{name}", value, USE_SCHEDULE)

    def update(self, *mappings: Any, **options: Any) -> NoReturn:
        raise ConfigError("param_groups", dict(*mappings, **options), USE_SCHEDULE)


class ScriptOptimizer:
    """Watches the optimizer that a script has given to `job.shard`, of which the job steps only copies."""

    def __init__(self, optimizer: torch.optim.Optimizer, scheduler: LRScheduler | None) -> None:
        """Note the optimizer's options; `scheduler` is the one of which the job steps a copy, if any."""
        self._optimizer = optimizer
        self._scheduler = scheduler
        self._options = options_of(optimizer)
        self._scheduler_state = self._describe_scheduler()

    def check_options(self, wanted: Options) -> None:
        """Raise ConfigError if the script has set an option, unless to the value that is `wanted` in this step.

        Stepping the scheduler does no harm, although a new worker's is behind the job's copy.
        """
        present = options_of(self._optimizer)
        if len(present) != len(wanted):
            raise ConfigError("param_groups", len(present), "the script has added a group; do so before job.shard")
        before = self._options
        self._options = present
        scheduler_state = self._describe_scheduler()
        if scheduler_state != self._scheduler_state:
            self._scheduler_state = scheduler_state
            # A scheduler may set any option, but tells only its rates.
            rates = getattr(self._scheduler, "get_last_lr", list)() or [options.get("lr") for options in present]
            before = tuple({**options, "lr": rate} for options, rate in zip(present, rates, strict=True))
        for number, options in enumerate(present):
            for name, wanted_value in wanted[number].items():
                value = options.get(name, wanted_value)
                old_value = before[number].get(name, wanted_value)
                if value is not old_value and text_of(value) not in (text_of(old_value), text_of(wanted_value)):
                    raise ConfigError(f"param_groups.{number}.{name}", value, USE_SCHEDULE)

    def _describe_scheduler(self) -> str:
        """Return a text that changes when the scheduler is stepped."""
        return "" if self._scheduler is None else text_of(vars(self._scheduler))


def refuse_grad_scaler(error: BaseException) -> None:
    """Raise ConfigError if an error has arisen in a `GradScaler`. Every step with one that is enabled ends so."""
    for frame, _ in walk_tb(error.__traceback__):
        scaler = frame.f_locals.get("self")
        if isinstance(scaler, torch.amp.GradScaler) and scaler.is_enabled():
            why = "a pipeline has no fp16 and scales no loss; leave it out, and set training.precision = 'bf16'"
            raise ConfigError("optimizer", type(scaler).__name__, why) from error
