"""Runs a backward pass in two halves, as zero-bubble pipelines do (https://arxiv.org/abs/2401.10241).

The gradients of inputs come at once, and those of linear weights when there is time. If a schedule doesn't split the
backward pass, the second half follows at once: with the same products in the same order, so no schedule changes bits.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Sequence
from typing import Any

import torch
from torch import nn
from torch.autograd.graph import GradientEdge, _engine_run_backward
from torch.nn import functional

_Product = tuple[torch.Tensor, torch.Tensor | None, torch.Tensor, torch.Tensor]
"""Data for the gradients of one use of a linear layer: weight, bias, inputs, and the gradient of its output."""
SUMMED = "elaswave_summed"  # the attribute of a linear module in a compiled layer; see `compiled_products`


class GradientSink(ABC):
    """Receives the gradients of weights, or parts of them."""

    @abstractmethod
    def add(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None: ...

    def add_product(self, parameter: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor) -> None:
        """Add a linear layer's weight gradient, from its output gradients (`rows`) and inputs (`columns`)."""
        self.add(parameter, (rows.t() @ columns).to(parameter.dtype))


class DeferredProducts:
    """Queues linear layers' weight-gradient matmuls. With a `sink`, each runs at once, while its inputs are cached."""

    def __init__(self, sink: GradientSink | None = None, compiled_sink: GradientSink | None = None) -> None:
        """`compiled_sink` is the same for the products of compiled code."""
        self._sink = sink
        self.compiled_sink = compiled_sink
        self._products: list[_Product] = []

    def put(self, product: _Product) -> None:
        """Keep a linear layer's data to compute its weight gradient later; with a sink, compute it at once."""
        if self._sink is None:
            self._products.append(product)
        else:
            _compute_product(*product, self._sink)

    def __len__(self) -> int:
        return len(self._products)

    @torch.no_grad()
    def compute(self, sink: GradientSink) -> None:
        """Compute all postponed weight gradients of linear layers, in order, and add them to `sink`."""
        while self._products:
            _compute_product(*self._products.pop(0), sink)

    @torch.no_grad()
    def compute_for(self, parameters: Container[torch.Tensor | None], sink: GradientSink) -> None:
        """Compute only the postponed gradients of linear layers whose weight or bias is among `parameters`."""
        products = self._products
        self._products = []
        for product in products:
            if product[0] in parameters or product[1] in parameters:
                _compute_product(*product, sink)
            else:
                self._products.append(product)


_active_deferred: DeferredProducts | None = None
"""Receives the weight gradients of the current backward, which on a CPU runs in the calling thread."""


def backward(
    outputs: Sequence[torch.Tensor] | Sequence[GradientEdge],
    gradients: Sequence[torch.Tensor | None] | None,
    wanted: Sequence[torch.Tensor],
    deferred: DeferredProducts,
) -> list[torch.Tensor | None]:
    """Run the first half of a backward pass, and return the gradients of the `wanted` tensors.

    The products for linear weights go to `deferred`; a tensor that has only such products gets None.
    """
    global _active_deferred
    before = _active_deferred
    _active_deferred = deferred
    try:
        if gradients is None or any(gradient is None for gradient in gradients):  # torch fills in the missing ones
            return list(torch.autograd.grad(outputs, wanted, gradients, allow_unused=True))
        # `torch.autograd.grad` would import sympy first, to compare shapes: for half a second, in which other stages
        # wait for this worker
        keeps_graph = False
        creates_graph = False
        results = _engine_run_backward(
            tuple(outputs), tuple(gradients), keeps_graph, creates_graph, tuple(wanted), True, accumulate_grad=False
        )
        return list(results)
    finally:
        _active_deferred = before


def splittable_forward(layer: nn.Linear, forward: Callable[..., torch.Tensor], input: torch.Tensor) -> torch.Tensor:
    """Compute a linear layer so that its weight's gradient can be postponed, where its parameters allow that."""
    parameters = layer._parameters
    weight = parameters.get("weight")
    bias = parameters.get("bias")
    # The plain `forward` is needed for computed weights, gradient hooks, and partly frozen layers.
    if weight is None or not weight.is_leaf or weight._backward_hooks or "bias" not in parameters:
        return forward(input)
    if bias is not None and (bias._backward_hooks or bias.requires_grad is not weight.requires_grad):
        return forward(input)
    return _apply(input, weight, bias)


def compiled_forward(layer: nn.Linear, forward: Callable[..., torch.Tensor], input: torch.Tensor) -> torch.Tensor:
    """Compute a linear layer of a compiled block, so that its weight's gradient can go straight to the sums."""
    summed = getattr(layer, SUMMED, None) if torch.compiler.is_dynamo_compiling() else None
    return forward(input) if summed is None else summed.linear(input, layer.weight, layer.bias)


def product_with(layer: nn.Linear, _forward: object, inputs: torch.Tensor) -> torch.Tensor:
    """Compute a plain linear layer without its bias, so that its weight's gradient can be postponed."""
    weight = layer.weight
    if torch.compiler.is_dynamo_compiling():
        return getattr(layer, SUMMED, functional).linear(inputs, weight, None)
    return _apply(inputs, weight, None) if weight.is_leaf else functional.linear(inputs, weight)


def is_plain(module: nn.Module) -> bool:
    """Return whether a module computes as `nn.Linear` does, with a stored weight, and at most this file's wrappers."""
    wrapper = vars(module).get("forward")
    ours = splittable_forward, compiled_forward, product_with
    is_wrapped = wrapper is not None and getattr(wrapper, "func", None) not in ours
    return type(module) is nn.Linear and not is_wrapped and "weight" not in vars(module)


def weight_gradient(weight: torch.Tensor, inputs: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor | None:
    """Return a linear weight's gradient, from two matrices; within this module's `backward`, defer it instead."""
    if _active_deferred is None:
        return gradient.t() @ inputs
    _active_deferred.put((weight, None, inputs, gradient))
    return None


def put_compiled_product(weight: torch.Tensor, inputs: torch.Tensor, gradient: torch.Tensor) -> None:
    """Compute a linear weight's gradient from two matrices of compiled code; without a sink, keep copies of them."""
    assert _active_deferred is not None, "only this module's `backward` may run layers whose weights have handles"
    if _active_deferred.compiled_sink is None:
        _active_deferred.put((weight, None, inputs.clone(), gradient.clone()))
    else:
        _active_deferred.compiled_sink.add_product(weight, gradient, inputs)


def _compute_product(
    weight: torch.Tensor, bias: torch.Tensor | None, inputs: torch.Tensor, gradient: torch.Tensor, sink: GradientSink
) -> None:
    """Compute a linear layer's weight and bias gradients from its inputs and output gradient, into `sink`."""
    rows = _as_matrix(gradient)
    sink.add_product(weight, rows, _as_matrix(inputs))
    if bias is not None:
        sink.add(bias, _cast(rows.sum(0), bias.dtype))


def _as_matrix(x: torch.Tensor) -> torch.Tensor:
    return x.reshape(-1, x.shape[-1])


def _cast(x: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return `x.to(dtype)`, skipping that call if the dtype is right, as it is slow even with nothing to do."""
    return x if x.dtype is dtype else x.to(dtype)


class SplitLinear(torch.autograd.Function):
    """`functional.linear` whose backward can omit the weight's gradient."""

    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
        ctx.set_materialize_grads(False)
        ctx.weight = weight
        ctx.bias = bias
        ctx.inputs_dtype = inputs.dtype
        if torch.is_autocast_enabled(inputs.device.type):
            dtype = torch.get_autocast_dtype(inputs.device.type)
            inputs = inputs.to(dtype)
            weight = weight.to(dtype)
            bias = None if bias is None else bias.to(dtype)
        # As in torch, inputs are saved only for the weight's gradient, and as rows: a layer may change them later.
        saved = (inputs if inputs.is_contiguous() else _as_matrix(inputs)) if ctx.needs_input_grad[1] else None
        ctx.save_for_backward(saved, weight)
        return functional.linear(inputs, weight, bias).detach()  # a view could not be changed in place

    @staticmethod
    def backward(
        ctx: Any, *gradients: torch.Tensor | None
    ) -> tuple[torch.Tensor | None, torch.Tensor | None, torch.Tensor | None]:
        """Return the inputs' gradient; within this module's `backward`, those of weight and bias are deferred."""
        (gradient,) = gradients
        if gradient is None:
            return None, None, None
        inputs, weight = ctx.saved_tensors
        wants_inputs, wants_weight, _ = ctx.needs_input_grad
        inputs_gradient = _cast(gradient @ weight, ctx.inputs_dtype) if wants_inputs else None
        if not wants_weight:
            return inputs_gradient, None, None
        if _active_deferred is not None:
            _active_deferred.put((ctx.weight, ctx.bias, inputs, gradient))
            return inputs_gradient, None, None
        rows = _as_matrix(gradient)
        bias = None if ctx.bias is None else rows.sum(0).to(ctx.bias.dtype)
        return inputs_gradient, (rows.t() @ _as_matrix(inputs)).to(ctx.weight.dtype), bias


_apply: Callable[..., torch.Tensor] = super(torch.autograd.Function, SplitLinear).apply  # type: ignore[misc]
"""`SplitLinear.apply` without its check for functorch transforms, which takes as long as a small layer."""
