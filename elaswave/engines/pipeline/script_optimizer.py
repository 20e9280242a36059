"""Refuses a `GradScaler`, which a script uses in plain torch, but which would have no effect on a pipeline."""

from traceback import walk_tb

import torch

from elaswave.errors import ConfigError


def refuse_grad_scaler(error: BaseException) -> None:
    """Raise ConfigError if an error has arisen in a `GradScaler`. Every step with one that is enabled ends so."""
    for frame, _ in walk_tb(error.__traceback__):
        scaler = frame.f_locals.get("self")
        if isinstance(scaler, torch.amp.GradScaler) and scaler.is_enabled():
            why = "a pipeline has no fp16 and scales no loss; leave it out, and set training.precision = 'bf16'"
            raise ConfigError("optimizer", type(scaler).__name__, why) from error
