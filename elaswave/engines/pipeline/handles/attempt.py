"""An attempt at a step of a pipeline, as `job.attempts()` yields it."""

import math
from contextlib import nullcontext
from traceback import walk_tb
from types import TracebackType
from typing import Any, Self, cast

import numpy as np
import torch

from elaswave.core.step import begin_attempt, end_attempt
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.errors import ConfigError, Damaged, PeerLost


class Attempt:
    """An attempt at a step of a pipeline. Everything with a side effect belongs inside `with attempt:`.

    That block runs to its end, or ends in a recovery after which `job.attempts()` yields the step again. So its side
    effects happen at least once for each step.

    Attributes:
        step: the number of the step, from 1.
        micro_batches: ids of the micro-batches of which this worker computes some part.
    """

    def __init__(self, engine: PipelineEngine) -> None:
        self._engine = engine
        self.step = engine.member.step + 1
        self.micro_batches = engine.open_step.micro_batches

    def __enter__(self) -> Self:
        """Begin the attempt, unless the last recovery has left an error to raise."""
        if self._engine.refusal is not None:
            raise self._engine.refusal
        begin_attempt(self._engine.member)
        self._engine.open_step.begin()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Recover if a member or state was lost; let every other exception through."""
        model = cast(ModelHandle, self._engine.model_handle)
        model.stand_ins.withdraw()
        if error is not None:
            refuse_grad_scaler(error)
        with model.paused() if error is None or isinstance(error, PeerLost | Damaged) else nullcontext():
            return end_attempt(self._engine.member, error)

    @property
    def loss(self) -> float:
        """The loss over the whole global batch of the committed step, usually a mean; the same on every worker."""
        return self._engine.member.loss

    def log(self, /, **values: float | torch.Tensor) -> None:
        """Add metrics to this step, on any worker. They go to the run's events, TensorBoard and loggers."""
        self._engine.member.log_values({name: _plain_value(name, value) for name, value in values.items()})


def _plain_value(name: str, value: Any) -> Any:
    """Return the number in a logged tensor or array; any other value as it is."""
    if not isinstance(value, torch.Tensor | np.ndarray | np.generic):
        return value
    if math.prod(value.shape) != 1:
        raise ConfigError("log", f"{name} of shape {tuple(value.shape)}", "give one number")
    return value.item()


def refuse_grad_scaler(error: BaseException) -> None:
    """Raise ConfigError if an error has arisen in a `GradScaler`. Every step with one that is enabled ends so."""
    for frame, _ in walk_tb(error.__traceback__):
        scaler = frame.f_locals.get("self")
        if isinstance(scaler, torch.amp.GradScaler) and scaler.is_enabled():
            why = "a pipeline has no fp16 and scales no loss; leave it out, and set training.precision = 'bf16'"
            raise ConfigError("optimizer", type(scaler).__name__, why) from error
