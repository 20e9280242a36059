"""Hooks on gradients. One that clamps depends on the gradient's scale, so it must see the scale that torch gives it."""

from collections.abc import Iterable

import torch
from torch import nn

from elaswave.engines.pipeline.execution.attributes import agree

PROBE_SCALE = 2.0**20
UNKNOWN_SCALE = (
    "a hook has seen gradients of another scale than in torch, as the step's number of targets wasn't known before "
    "its backward passes; register hooks before job.attempts(), and let the loss count all targets but -100"
)


def has_gradient_hooks(layers: Iterable[nn.Module]) -> bool:
    return any(
        module._backward_hooks
        or module._backward_pre_hooks
        or any(weight is not None and weight._backward_hooks for weight in module._parameters.values())
        for layer in layers
        for module in layer.modules()
    )


def has_linear_hooks(weight: torch.Tensor) -> bool:
    """Return whether a weight's hooks, such as a mask, do to the parts of a gradient what they do to their sum."""
    hooks = weight._backward_hooks or {}

    def hooked(value: float) -> torch.Tensor:
        gradient = torch.full_like(weight, value)
        for hook in hooks.values():
            gradient = gradient if (changed := hook(gradient)) is None else changed
        return gradient / value

    return not hooks or agree([hooked(PROBE_SCALE)], [hooked(-1 / PROBE_SCALE)])
