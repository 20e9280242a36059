"""A transform from outside the package: linear modules get their inputs rounded, as with a narrow precision."""

import torch
from torch import nn

from elaswave.engines.pipeline.layers import transforms
from elaswave.engines.pipeline.models.gpt import GPT

STEPS_PER_UNIT = 8


class RoundedGPT(GPT):
    """A config that names this model gets the transform, as it imports this file."""


def round_linears(layer: nn.Module, options: transforms.LayerOptions) -> transforms.Wrappers:
    if isinstance(options.model, RoundedGPT):
        yield from ((module, with_rounded_input) for module in layer.modules() if isinstance(module, nn.Linear))


def with_rounded_input(forward, x: torch.Tensor) -> torch.Tensor:
    return forward(x + ((x * STEPS_PER_UNIT).round() / STEPS_PER_UNIT - x).detach())


transforms.TRANSFORMS.insert(transforms.TRANSFORMS.index(transforms.shard), round_linears)
