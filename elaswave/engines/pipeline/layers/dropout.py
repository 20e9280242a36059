"""Dropout whose masks depend on seed, step, sample and the place in the model, and so are the same on any worker."""

from typing import Any, Protocol, Self

import torch
from torch import nn
from torch.nn import functional


class MaskSource(Protocol):
    """Draws masks that depend on seed, step, sample and the place in the model, never on rank or earlier batches."""

    def mask(self, layer: int, site: int, shape: tuple[int, ...], keep: float) -> torch.Tensor:
        """Return a bool mask of `shape`, true with probability `keep`; dimension 0 runs over the samples."""
        ...


class StreamUser(nn.Module):
    """A module whose random draws come from an outside source."""

    def __init__(self) -> None:
        super().__init__()
        self.streams: MaskSource | None = None


class KeyedDropout(StreamUser, nn.Dropout):
    """Zero activations with probability `rate`, and scale the others by 1 / (1 - rate).

    Attributes:
        is_compiled: it is torch's dropout, which the compiler fuses; its masks depend on micro-batch and layer.
    """

    is_compiled = False

    def __init__(self, rate: float, layer: int, site: int) -> None:
        """Create a dropout whose masks don't depend on the worker; `layer` and `site` select its random stream."""
        super().__init__()
        self.p = rate
        self.layer = layer
        self.site = site

    @classmethod
    def in_place_of(cls, dropout: nn.Dropout, layer: int, site: int) -> Self:
        """Make a keyed dropout that has the attributes, the mode and the hooks of a plain dropout."""
        keyed = cls(dropout.p, layer, site)
        vars(keyed).update(vars(dropout), layer=layer, site=site)
        return keyed

    def forward(self, x: torch.Tensor) -> torch.Tensor:  # type: ignore[override]  # (batch, ...)
        if self.p == 0.0 or not self.training or self.streams is None:
            return x
        if self.is_compiled:
            return functional.dropout(x, self.p)
        keep = 1.0 - self.p
        mask = self.streams.mask(self.layer, self.site, tuple(x.shape), keep)
        return _Masked.apply(x, mask.to(x.device), 1.0 / keep if keep else 0.0)


class _Masked(torch.autograd.Function):
    """Computes `x * mask * scale`, saving only the boolean mask for the backward pass."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, mask: torch.Tensor, scale: float) -> torch.Tensor:
        ctx.save_for_backward(mask)
        ctx.scale = scale
        return x * mask * scale

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:  # type: ignore[override]
        (mask,) = ctx.saved_tensors
        return gradient * mask * ctx.scale, None, None


def set_streams(model: nn.Module, streams: MaskSource | None) -> None:
    """Give all keyed dropouts of a model the source of their masks; with None they drop nothing."""
    for module in model.modules():
        if isinstance(module, StreamUser):
            module.streams = streams


def use_keyed_dropouts(model: nn.Module, layer: int) -> None:
    """Replace a module's plain dropouts with ones whose masks depend on sample and position."""
    dropouts = [(name, module) for name, module in model.named_modules() if type(module) is nn.Dropout and module.p > 0]
    for site, (name, dropout) in enumerate(dropouts):
        model.set_submodule(name, KeyedDropout.in_place_of(dropout, layer, site))
