"""Load balancing of experts by a bias, without an auxiliary loss (https://arxiv.org/abs/2408.15664).

The bias is a frozen parameter, so snapshots, checkpoints and digests cover it like any weight. The tokens that each
expert got are counted with the gradients of a micro-batch, and summed as integers in the vote of the step.

In a model of transformers, padding is no load. The bias stays in float32 with any `training.precision`.
"""

import math
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from elaswave.engines.pipeline.layers.operators import Ordered
from elaswave.engines.pipeline.layers.spec import FLOAT32
from elaswave.errors import ConfigError

Loads = dict[torch.Tensor, torch.Tensor]
"""Bias of a router -> tokens per expert, (experts,) int64."""

COUNTED_TOKENS: ContextVar[torch.Tensor | None] = ContextVar("counted_tokens", default=None)
"""While a layer runs: the mask of its tokens that are no padding."""
_loads: ContextVar[Loads | None] = ContextVar("expert_loads", default=None)


def balance_experts(router: nn.Module, bias: str, chosen: Callable[[Any], torch.Tensor], rate: float = 1e-3) -> None:
    """Let `job.pipeline` update a router's bias after each step, as DeepSeek-V3 does.

    An expert's bias rises by `rate` if it got fewer tokens in the global batch than the average, and falls if it got
    more. Call this before `job.pipeline`, or in the `build` of a LayerSpec. The bias becomes a frozen parameter.

    Args:
        router: the module that chooses experts.
        bias: name of its buffer or parameter with one value per expert.
        chosen: the router's output -> indices of the chosen experts, in the order of the tokens.
        rate: size of each update.

    Raises:
        ConfigError: the router has no such bias, or the rate is not a positive number.

    Example:
        router = torch.nn.Linear(8, 4)
        ew.balance_experts(router, "bias", chosen=lambda scores: scores.topk(2).indices)
    """
    values = getattr(router, bias, None)
    if not isinstance(values, torch.Tensor) or values.dim() != 1:
        raise ConfigError("bias", bias, f"name a tensor of {type(router).__name__} that has one value per expert")
    if not 0 < rate < math.inf:
        raise ConfigError("rate", rate, "use a positive number")
    if values in biases_of(router):
        raise ConfigError("bias", bias, "is balanced already; call balance_experts once for each router")
    delattr(router, bias)
    router.register_parameter(bias, nn.Parameter(values.detach(), requires_grad=False))
    vars(router).setdefault(FLOAT32, set()).add(bias)
    router.register_forward_hook(_CountChoices(bias, chosen, rate))


@dataclass(frozen=True, slots=True)
class _CountChoices:
    """A router's forward hook that counts the tokens of each expert, within `counting_loads`."""

    bias: str
    chosen: Callable[[Any], torch.Tensor]
    rate: float

    def __call__(self, router: nn.Module, inputs: object, output: object) -> None:
        experts = self.chosen(output).flatten()
        if experts.is_floating_point() or experts.dtype is torch.bool:
            raise ConfigError("chosen", str(experts.dtype), "return the indices of the chosen experts")
        COUNT_CHOICES(experts.long(), getattr(router, self.bias))


def _count_choices(experts: torch.Tensor, bias: torch.Tensor) -> None:
    """Add the tokens that the router with this `bias` has sent to each expert to the counts, if any are being taken."""
    loads = _loads.get()
    if loads is None:  # an evaluation, or activations that are recomputed
        return
    assert isinstance(bias, nn.Parameter), "compiled code must pass on the bias itself"
    load = loads.setdefault(bias, experts.new_zeros(len(bias)))
    counts = torch.ones_like(experts)
    if (mask := COUNTED_TOKENS.get()) is not None and len(counts) % mask.numel() == 0:
        counts.view(mask.numel(), -1).mul_(mask.reshape(-1, 1) != 0)  # padding counts as 0
    load.index_add_(0, experts, counts)  # bincount would wait for a device


COUNT_CHOICES = Ordered(_count_choices)
"""As an operator, so that compiled code is the same whether or not it counts, and with any padding."""


def biases_of(layer: nn.Module) -> dict[nn.Parameter, float]:
    """Return the biases in a layer that `balance_experts` was given, with their rates."""
    return {
        module.get_parameter(hook.bias): hook.rate
        for module in layer.modules()
        for hook in module._forward_hooks.values()
        if isinstance(hook, _CountChoices)
    }


@contextmanager
def counting_loads(loads: Loads) -> Generator[None]:
    """Count from zero what the routers choose in this context."""
    loads.clear()
    token = _loads.set(loads)
    try:
        yield
    finally:
        _loads.reset(token)


def bias_change(load: torch.Tensor, rate: float) -> torch.Tensor:
    """Return each expert's bias update, (experts,) float32: `rate` if its load is below the mean, `-rate` if above."""
    return torch.sign(load.sum() - load * len(load)).float() * rate  # integers compare exactly
