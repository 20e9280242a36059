"""Finds the hooks that modules and weights have on their gradients, and tells which may see a gradient in parts."""

from collections.abc import Iterable

import torch
from torch import nn

from elaswave.engines.pipeline.layers.attributes import agree

PROBE_SCALE = 2.0**20


def has_gradient_hooks(layers: Iterable[nn.Module]) -> bool:
    return any(
        module._backward_hooks
        or module._backward_pre_hooks
        or any(weight is not None and weight._backward_hooks for weight in module._parameters.values())
        for layer in layers
        for module in layer.modules()
    )


def has_linear_hooks(weight: torch.Tensor) -> bool:
    """Return whether a weight's gradient hooks are linear, as a mask is; a huge and a tiny gradient test that."""
    hooks = weight._backward_hooks or {}

    def hooked(value: float) -> torch.Tensor:
        gradient = torch.full(weight.shape, value)
        for hook in hooks.values():
            gradient = gradient if (changed := hook(gradient)) is None else changed
        return gradient / value

    return not hooks or agree([hooked(PROBE_SCALE)], [hooked(-1 / PROBE_SCALE)])
