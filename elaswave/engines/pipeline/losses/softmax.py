"""The elementwise work on a chunk's logits, (tokens, classes), in torch's kernels or compiled.

A loss by token needs two numbers of each row: its *normalizer*, the logsumexp, and the logit that its target *picks*.
Both functions return these, and a function that turns their gradients into that of the head's output. So a group can
exchange them in between.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor


class Formula(NamedTuple):
    """An elementwise operation on numbers and further formulas. Without one, it stands for the head's own output."""

    operation: Any = None
    arguments: tuple[Any, ...] = ()
    options: tuple[tuple[str, Any], ...] = ()

    def of(self, product: Tensor) -> Tensor:
        """Return the logits for some outputs of the head's linear module."""
        if self.operation is None:
            return product
        arguments = [x.of(product) if isinstance(x, Formula) else x for x in self.arguments]
        return self.operation(*arguments, **dict(self.options))


class Softmax(NamedTuple):
    """Columns, (tokens, 1), with an entry for each row of logits; `gradient` may be called once."""

    normalizers: Tensor
    picked: Tensor
    gradient: Callable[[Tensor, Tensor], Tensor]


def eager_softmax(formula: Formula, product: Tensor, indices: Tensor) -> Softmax:
    """Compute the probabilities once, and keep them to make the gradient in their memory."""
    logits, to_product = _logits_of(formula, product)
    dtype = logits.dtype
    probabilities = logits.softmax(-1, dtype=torch.float32)
    normalizers = logits.amax(-1, keepdim=True) - probabilities.amax(-1, keepdim=True).log()  # logsumexp has 4 passes
    kept = [probabilities]

    def gradient(of_normalizers: Tensor, of_picked: Tensor) -> Tensor:
        return to_product(kept.pop().mul_(of_normalizers).scatter_add_(-1, indices, of_picked).to(dtype))

    return Softmax(normalizers, logits.gather(-1, indices).float(), gradient)


def fused_softmax(run_compiled: Callable[..., Any], formula: Formula, product: Tensor, indices: Tensor) -> Softmax:
    """Read the head's output once for the columns and once for the gradient, and write nothing else of its size."""
    normalizers, picked = run_compiled(_columns, formula, product, indices)
    return Softmax(normalizers, picked, partial(run_compiled, _gradient, formula, product, indices, normalizers))


def _columns(formula: Formula, product: Tensor, indices: Tensor) -> tuple[Tensor, Tensor]:
    picked = formula.of(product.gather(-1, indices))
    return formula.of(product).float().logsumexp(-1, keepdim=True), picked.float()


def _gradient(
    formula: Formula, product: Tensor, indices: Tensor, normalizers: Tensor, of_normalizers: Tensor, of_picked: Tensor
) -> Tensor:
    logits, to_product = _logits_of(formula, product)
    is_picked = torch.arange(logits.shape[-1], device=logits.device) == indices
    gradient = (logits.float() - normalizers).exp() * of_normalizers + torch.where(is_picked, of_picked, 0.0)
    return to_product(gradient.to(logits.dtype))


def _logits_of(formula: Formula, product: Tensor) -> tuple[Tensor, Callable[[Tensor], Tensor]]:
    """Return the logits, and a function that turns their gradient into that of the head's output."""
    if formula.operation is None:
        return product, lambda gradient: gradient
    logits, backward, *_ = torch.func.vjp(formula.of, product)
    return logits, lambda gradient: backward(gradient)[0]
