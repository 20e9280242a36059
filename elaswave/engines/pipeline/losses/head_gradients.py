"""The gradients of a head's input, weight and bias, which the loss sums chunk by chunk in the forward pass."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

HAVE_WIDE_PRODUCTS = ("cuda", "xpu", "meta")  # devices on which torch multiplies bfloat16 into float32


class HeadGradients:
    """The gradients of a summed loss. They are float32 until they are scaled, so that each is rounded once."""

    def __init__(self, hidden: Tensor, weight: Tensor, bias: Tensor | None) -> None:
        self._sources = hidden, weight, bias
        self._is_wanted = [x is not None and x.requires_grad for x in self._sources]
        self._dtype = weight.dtype if weight.device.type in HAVE_WIDE_PRODUCTS else torch.float32  # of the factors
        self._weight = weight.to(self._dtype) if hidden.requires_grad else None
        of_hidden = hidden.new_empty(hidden.shape, dtype=torch.float32) if hidden.requires_grad else None
        self._sums: list[Any] = [of_hidden, None, None]
        self._scale = 1.0

    def add(self, rows: slice, hidden: Tensor, gradient: Tensor) -> None:
        """Add a chunk, from its hidden states and the gradient of the head's output."""
        _, wants_weight, wants_bias = self._is_wanted
        of_hidden, of_weight, of_bias = self._sums
        gradient = gradient.to(self._dtype)
        wide: dict[str, Any] = {} if self._dtype is torch.float32 else {"out_dtype": torch.float32}
        if self._weight is not None:
            torch.mm(gradient, self._weight, **wide, out=of_hidden.view(-1, hidden.shape[1])[rows])
        if wants_weight and of_weight is None:
            of_weight = torch.mm(gradient.t(), hidden.to(self._dtype), **wide)
        elif wants_weight:
            torch.addmm(of_weight, gradient.t(), hidden.to(self._dtype), **wide, out=of_weight)
        if wants_bias:
            part = gradient.sum(0, dtype=torch.float32)
            of_bias = part if of_bias is None else of_bias.add_(part)
        self._sums = [of_hidden, of_weight, of_bias]

    def attach_to(self, loss: Tensor, ranks: int) -> Tensor:
        """Return the loss with these gradients; each of so many `ranks` will get an equal share of its own."""
        self._weight = None
        return _Scaled.apply(loss, self, ranks, *self._sources)

    def round_at(self, scale: float) -> None:
        """Round the sums to their weights' dtype at the `scale` that they will need, so they wait in less memory."""
        if scale and self._sources[1].dtype is not torch.float32:
            self._scale = scale
            self._sums = [
                x if x is None else torch.mul(x, scale, out=torch.empty_like(x, dtype=source.dtype))  # type: ignore[missing-attribute]
                for x, source in zip(self._sums, self._sources, strict=True)
            ]

    def times(self, factor: Tensor) -> Sequence[Tensor | None]:
        """Give up the gradients of the loss times a factor. If that is the expected one, no bit is lost."""
        ratio = (factor / self._scale).reshape(1)  # without a dimension, it would be rounded to bfloat16 first
        sums, self._sums = self._sums, []
        return [x if x is None else x.mul_(ratio) for x in sums]


class _Scaled(torch.autograd.Function):
    """Passes a loss on, and scales its finished gradients in the backward pass."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, gradients: HeadGradients, ranks: int, *_: Tensor | None) -> Tensor:
        ctx.gradients = gradients
        ctx.ranks = ranks
        return loss.detach()

    @staticmethod
    def backward(ctx: Any, share: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        return None, None, None, *ctx.gradients.times(share * ctx.ranks)
