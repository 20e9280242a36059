"""Hands the gradients of linear weights from compiled code to the sink of the backward pass, through an operator.

So no such gradient is held until the pass ends, and float sums are added to within the product. Layers of one kind
share their code, which may see only a copy or a view of a weight, so a *handle* among its inputs tells whose it is.
"""

from collections.abc import Iterable
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn import functional

from elaswave.engines.pipeline.layers.operators import Ordered
from elaswave.engines.pipeline.layers.split_backward import SUMMED, put_compiled_product

_weights: WeakValueDictionary[int, SummedWeight] = WeakValueDictionary()
_handles = count()


class SummedWeight:
    """A linear module's weight with its handle, in a layer whose backward passes are all those of `split_backward`."""

    def __init__(self, weight: Tensor) -> None:
        self.weight = weight
        self.may_have_hooks = True  # the compiler sees no hooks of a tensor
        _weights[number := next(_handles)] = self
        self._handle = torch.tensor([number], device="cpu")

    def handle_for(self, weight: Tensor) -> Tensor | None:
        """Return the handle, unless autograd must get the gradient: of a hooked weight, or of one that stands in."""
        return self._handle if weight is self.weight and not self.may_have_hooks else None

    def linear(self, inputs: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Compute `functional.linear` in compiled code."""
        handle = self.handle_for(weight)
        if handle is None or not weight.requires_grad or torch.is_autocast_enabled(inputs.device.type):
            return functional.linear(inputs, weight, bias)
        return _SummedLinear.apply(handle, inputs, weight, bias)


def give_handles(layer: nn.Module) -> None:
    """Let a layer's linear modules hand over their weights' gradients; its parameters must be the final ones."""
    for module in layer.modules():
        if type(module) is nn.Linear and (weight := module._parameters.get("weight")) is not None:
            vars(module)[SUMMED] = SummedWeight(weight)


def look_for_hooks(linears: Iterable[nn.Module]) -> None:
    """Tell compiled code which of these modules' weights have gradient hooks by now."""
    for linear in linears:
        if (summed := vars(linear).get(SUMMED)) is not None:
            summed.may_have_hooks = bool(summed.weight._backward_hooks)


def handle_of(linear: nn.Linear) -> Tensor | None:
    """Return the handle of a module's weight, if compiled code is to hand over its gradient."""
    summed = getattr(linear, SUMMED, None)
    return None if summed is None else summed.handle_for(linear.weight)


def _add_product(handle: Tensor, inputs: Tensor, gradient: Tensor) -> None:
    """Hand over the gradient of a linear weight, as its inputs and the gradient of its output."""
    put_compiled_product(_weights[int(handle)].weight, inputs, gradient)


ADD_PRODUCT = Ordered(_add_product)


class _SummedLinear(torch.autograd.Function):
    """`functional.linear` whose backward hands over the weight's gradient, instead of returning it."""

    @staticmethod
    def forward(ctx: Any, handle: Tensor, inputs: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        ctx.save_for_backward(handle, inputs, weight)
        return functional.linear(inputs, weight, bias).detach()  # a view could not be changed in place

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        handle, inputs, weight = ctx.saved_tensors
        _, wants_inputs, _, wants_bias = ctx.needs_input_grad
        rows = gradient.reshape(-1, gradient.shape[-1])
        of_inputs = (rows @ weight).view(inputs.shape) if wants_inputs else None
        ADD_PRODUCT(handle, inputs.reshape(-1, inputs.shape[-1]), rows)
        return None, of_inputs, None, rows.sum(0) if wants_bias else None
