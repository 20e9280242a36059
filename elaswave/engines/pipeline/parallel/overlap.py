"""Hides the exchanges of tensor parallelism behind the products next to them (https://doi.org/10.1145/3567955.3567959).

Products are computed for one rank's tokens at a time, while those of other ranks travel. Gathering before products and
scattering after them are each other's transposes, so each is the other's backward pass.
"""

from collections.abc import Callable, Sequence
from itertools import batched
from typing import Any

import torch
from torch import Tensor

from elaswave.engines.pipeline.layers.operators import Ordered, is_traced
from elaswave.engines.pipeline.layers.split_backward import weight_gradient
from elaswave.engines.pipeline.parallel.group import REDUCE_SCATTER, ModelParallelGroup, group_of

ROUNDS_MAX = 4  # of one exchange; each costs the host as much as several products

Round = tuple[list[int], list[int]]
"""The ranks that one batch of messages goes to, and those that it comes from, among those that share a micro-batch."""


def gather_linears(group: ModelParallelGroup, part: Tensor, weights: Sequence[Tensor], length: int) -> list[Tensor]:
    """Return the rows of all ranks, (length, width), and then their product with each of the linear `weights`."""
    if is_traced(group.handle):
        return GATHER_LINEARS(group.handle, part, [*weights], length)
    return [*_GatherLinears.apply(group.handle, length, part, *weights)]


def linear_scatter(group: ModelParallelGroup, rows: Tensor, weight: Tensor) -> Tensor:
    """Return this rank's rows of the sum, over the ranks, of their `rows` times their linear `weight`."""
    return LINEAR_SCATTER(group.handle, rows, weight, group.own_length(len(rows)))


def _rounds(group: ModelParallelGroup) -> list[Round]:
    """Return the rounds of an exchange, in each of which all ranks send equally far around a ring."""
    size = group.tensor
    distances = batched(range(1, size), -(-(size - 1) // ROUNDS_MAX), strict=False)
    return [([(group.rank + n) % size for n in some], [(group.rank - n) % size for n in some]) for some in distances]


def _gather_linears(handle: Tensor, part: Tensor, weights: list[Tensor], length: int) -> list[Tensor]:
    """Multiply this rank's rows while the others arrive, and each round's rows while the next arrive."""
    group = group_of(handle)
    own = group.rank % group.tensor
    first = group.rank - own
    part = part.detach().contiguous()
    results = _empty_gathered(handle, part, weights, length)
    rows, *products = (result.tensor_split(group.tensor) for result in results)
    matrices = [weight.t() for weight in weights]

    def multiply(x: Tensor, rank: int) -> None:
        for matrix, product in zip(matrices, products, strict=True):
            torch.mm(x, matrix, out=product[rank])

    rounds = _rounds(group)
    with group.exchanges() as exchanges:
        for number, (receivers, senders) in enumerate(rounds):
            exchanges.begin([(first + n, part) for n in receivers], [(first + n, rows[n]) for n in senders])
            if not number:
                multiply(part, own)
                rows[own].copy_(part)
        for _, senders in rounds:
            exchanges.await_next()
            for rank in senders:
                multiply(rows[rank], rank)
    return results


def _empty_gathered(_handle: Tensor, part: Tensor, weights: list[Tensor], length: int) -> list[Tensor]:
    return [part.new_empty(length, width) for width in (part.shape[1], *map(len, weights))]


def _scatter_products(
    handle: Tensor,
    factors: Sequence[tuple[Tensor, Tensor]],
    addend: Tensor | None = None,
    meanwhile: Callable[[], None] = lambda: None,
) -> Tensor:
    """Return this rank's rows of the sum, over the ranks, of their `addend` and the products of their `factors`.

    Each round leaves while the next is computed, and the last while this rank computes its own rows, and `meanwhile`.
    """
    group = group_of(handle)
    own = group.rank % group.tensor
    first = group.rank - own
    terms = [(rows.tensor_split(group.tensor), matrix) for rows, matrix in factors]
    earlier = None if addend is None else addend.tensor_split(group.tensor)
    some_rows, some_matrix = terms[0]
    addends = some_matrix.new_empty(group.tensor, len(some_rows[own]), some_matrix.shape[1])
    by_rank = addends.unbind()

    def multiply(rank: int, out: Tensor | None = None) -> Tensor:
        out = addends.new_empty(len(some_rows[rank]), addends.shape[2]) if out is None else out
        before = None if earlier is None else earlier[rank]
        for rows, matrix in terms:
            if before is None:
                before = torch.mm(rows[rank], matrix, out=out)
            else:
                before = torch.addmm(before, rows[rank], matrix, out=out)
        return out

    with group.exchanges() as exchanges:
        for receivers, senders in _rounds(group):
            exchanges.begin([(first + n, multiply(n)) for n in receivers], [(first + n, by_rank[n]) for n in senders])
        multiply(own, by_rank[own])
        meanwhile()
    return addends.sum(0)  # one kernel, which adds in float32 and rounds once


def _linear_scatter(handle: Tensor, rows: Tensor, weight: Tensor, length: int) -> Tensor:
    """Compute `linear_scatter`, whose result has this `length`."""
    return _scatter_products(handle, [(rows, weight.t())])


def _save_factors(ctx: Any, inputs: tuple[Tensor, Tensor, Tensor, int], output: Tensor) -> None:
    ctx.handle, rows, ctx.weight, _ = inputs
    ctx.length = len(rows)
    ctx.save_for_backward(rows if ctx.weight.requires_grad else None, ctx.weight)


def _linear_scatter_backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
    rows, weight = ctx.saved_tensors
    whole, of_rows = GATHER_LINEARS(ctx.handle, gradient, [weight.t()], ctx.length)
    if rows is None:
        return None, of_rows, None, None
    return None, of_rows, whole.t() @ rows if is_traced(ctx.handle) else weight_gradient(ctx.weight, rows, whole), None


class _GatherLinears(torch.autograd.Function):
    """Computes `gather_linears` uncompiled, where the weights' gradients can be postponed; see `split_backward`."""

    @staticmethod
    def forward(ctx: Any, handle: Tensor, length: int, part: Tensor, *weights: Tensor) -> tuple[Tensor, ...]:
        results = _gather_linears(handle, part, [*weights], length)
        _save_gathered(ctx, (handle, part, weights, length), results)
        return tuple(results)

    @staticmethod
    def backward(ctx: Any, of_whole: Tensor | None, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        whole, *weights = ctx.saved_tensors
        of_weights: list[Tensor | None] = [None] * len(weights)

        def meanwhile() -> None:
            for number, (weight, gradient) in enumerate(zip(ctx.weights, gradients, strict=True)):
                if gradient is not None and weight.requires_grad:
                    of_weights[number] = weight_gradient(weight, whole, gradient)

        factors = [(x, weight) for x, weight in zip(gradients, weights, strict=True) if x is not None]
        if factors:
            return None, None, _scatter_products(ctx.handle, factors, of_whole, meanwhile), *of_weights
        return None, None, None if of_whole is None else _scattered(ctx, of_whole), *of_weights


def _save_gathered(ctx: Any, inputs: tuple[Tensor, Tensor, Sequence[Tensor], int], output: Sequence[Tensor]) -> None:
    ctx.set_materialize_grads(False)  # mostly, only the products are used
    ctx.handle, part, ctx.weights, _ = inputs
    ctx.length = len(part)
    ctx.save_for_backward(output[0] if any(weight.requires_grad for weight in ctx.weights) else None, *ctx.weights)


def _scattered(ctx: Any, of_whole: Tensor) -> Tensor:
    """Return the gradient of a rank's rows, if none of their products was used."""
    return REDUCE_SCATTER(ctx.handle, of_whole, 0, ctx.length)


def _compiled_gather_backward(ctx: Any, gradients: Sequence[Tensor | None]) -> tuple[Any, ...]:
    """Return the gradients of `gather_linears`, from one operator that has the weights' products, too."""
    of_whole, *of_products = gradients
    whole, *weights = ctx.saved_tensors
    used = [number for number, gradient in enumerate(of_products) if gradient is not None]
    if not used:
        return None, None if of_whole is None else _scattered(ctx, of_whole), [None] * len(weights), None
    trained = [number for number in used if ctx.weights[number].requires_grad]
    factors = [of_products[number] for number in used], [weights[number] for number in used]
    of_part, *results = GATHER_BACKWARD(ctx.handle, *factors, of_whole, whole, [*map(used.index, trained)], ctx.length)
    of_weights = dict(zip(trained, results, strict=True))
    return None, of_part, [of_weights.get(number) for number in range(len(weights))], None


def _gather_linears_backward(
    handle: Tensor,
    gradients: list[Tensor],
    weights: list[Tensor],
    of_whole: Tensor | None,
    whole: Tensor | None,
    trained: list[int],
    length: int,
) -> list[Tensor]:
    """Return the gradient of this rank's rows, of this `length`, and then those of the weights that are `trained`."""
    of_weights = list[Tensor]()

    def meanwhile() -> None:
        if whole is not None:
            of_weights.extend(gradients[number].t().mm(whole) for number in trained)

    return [_scatter_products(handle, [*zip(gradients, weights, strict=True)], of_whole, meanwhile), *of_weights]


def _empty_gradients(_handle: Tensor, _gradients: list[Tensor], weights: list[Tensor], *others: Any) -> list[Tensor]:
    *_, trained, length = others
    shapes = (length, weights[0].shape[1]), *(weights[number].shape for number in trained)
    return [weights[0].new_empty(shape) for shape in shapes]


GATHER_LINEARS = Ordered(_gather_linears, _empty_gathered)
GATHER_LINEARS.set_backward(_save_gathered, _compiled_gather_backward)
GATHER_BACKWARD = Ordered(_gather_linears_backward, _empty_gradients)
LINEAR_SCATTER = Ordered(_linear_scatter, lambda _, rows, weight, length: rows.new_empty(length, len(weight)))
LINEAR_SCATTER.set_backward(_save_factors, _linear_scatter_backward)
