"""Hides the exchanges of tensor parallelism behind the products next to them (https://doi.org/10.1145/3567955.3567959).

Products are computed for one rank's tokens at a time, while those of other ranks travel. Gathering before products and
scattering after them are each other's transposes, so each is the other's backward pass. Gathered rows are not kept
for it, but gathered again (https://arxiv.org/abs/2205.05198).
"""

from collections.abc import Callable, Sequence
from itertools import batched
from typing import Any

import torch
from torch import Tensor

from elaswave.engines.pipeline.layers.compiled_products import ADD_PRODUCT
from elaswave.engines.pipeline.layers.operators import Ordered, is_traced
from elaswave.engines.pipeline.layers.split_backward import weight_gradient
from elaswave.engines.pipeline.parallel.group import REDUCE_SCATTER, Exchanges, ModelParallelGroup, group_of

ROUNDS_MAX = 4  # of one exchange; each costs the host as much as several products

Round = tuple[list[int], list[int]]
"""The ranks that one batch of messages goes to, and those that it comes from, among those that share a micro-batch."""


def gather_linears(
    group: ModelParallelGroup,
    part: Tensor,
    weights: Sequence[Tensor],
    length: int,
    handles: Sequence[Tensor | None] = (),
) -> list[Tensor]:
    """Return the rows of all ranks, (length, width), and then their product with each of the linear `weights`.

    If all of these have `handles`, compiled code hands over their gradients; see `compiled_products`.
    """
    if is_traced(group.handle):
        summed = [] if any(handle is None for handle in handles) else [*handles]
        return GATHER_LINEARS(group.handle, part, [*weights], length, summed)
    return [*_GatherLinears.apply(group.handle, length, part, *weights)]


def linear_scatter(group: ModelParallelGroup, rows: Tensor, weight: Tensor, handle: Tensor | None = None) -> Tensor:
    """Return this rank's rows of the sum, over the ranks, of their `rows` times their linear `weight`."""
    return LINEAR_SCATTER(group.handle, rows, weight, group.own_length(len(rows)), handle)


def _rounds(group: ModelParallelGroup) -> list[Round]:
    """Return the rounds of an exchange, in each of which all ranks send equally far around a ring."""
    size = group.tensor
    distances = batched(range(1, size), -(-(size - 1) // ROUNDS_MAX), strict=False)
    return [
        ([(group.rank + n) % size for n in in_round], [(group.rank - n) % size for n in in_round])
        for in_round in distances
    ]


def _gather_linears(
    handle: Tensor, part: Tensor, weights: list[Tensor], length: int, summed: list[Tensor]
) -> list[Tensor]:
    """Multiply this rank's rows while the others arrive, and each round's rows while the next arrive."""
    group = group_of(handle)
    own_rank = group.rank % group.tensor
    first = group.rank - own_rank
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
                multiply(part, own_rank)
                rows[own_rank].copy_(part)
        for _, senders in rounds:
            exchanges.await_next()
            for rank in senders:
                multiply(rows[rank], rank)
    return results


def _empty_gathered(_handle: Tensor, part: Tensor, weights: list[Tensor], length: int, *_: Any) -> list[Tensor]:
    return [part.new_empty(length, width) for width in (part.shape[1], *map(len, weights))]


def _scatter_products(
    handle: Tensor,
    factors: Sequence[tuple[Tensor, Tensor]],
    addend: Tensor | None = None,
    part: Tensor | None = None,
    meanwhile: Callable[[Tensor], None] = lambda _: None,
) -> Tensor:
    """Return this rank's rows of the sum, over the ranks, of their `addend` and the products of their `factors`.

    Each round leaves while the next is computed, and the last while this rank computes its own rows. Given a `part`,
    the ranks' parts are gathered behind the first products, and `meanwhile` gets them while the last round travels.
    """
    group = group_of(handle)
    own_rank = group.rank % group.tensor
    first = group.rank - own_rank
    terms = [(rows.tensor_split(group.tensor), matrix) for rows, matrix in factors]
    earlier = None if addend is None else addend.tensor_split(group.tensor)
    some_rows, some_matrix = terms[0]
    width = some_matrix.shape[1]

    def multiply(rank: int, out: Tensor | None = None, *, adds: bool = False) -> Tensor:
        out = some_matrix.new_empty(len(some_rows[rank]), width) if out is None else out
        before = None if earlier is None else earlier[rank]
        if adds:
            before = out if before is None else out.add_(before)
        for rows, matrix in terms:
            if before is None:
                before = torch.mm(rows[rank], matrix, out=out)
            else:
                before = torch.addmm(before, rows[rank], matrix, out=out)
        return out

    # If `meanwhile` hides the only message, this rank's product adds to it, which needs no kernel for the sum.
    adds_in_place = group.tensor == 2 and part is not None
    addends = some_matrix.new_empty(*(() if adds_in_place else (group.tensor,)), len(some_rows[own_rank]), width)
    by_rank = [addends] * 2 if adds_in_place else addends.unbind()
    with group.exchanges() as exchanges:
        whole = None if part is None else _begin_to_gather(group, exchanges, part, len(factors[0][0]))
        for receivers, senders in _rounds(group):
            exchanges.begin([(first + n, multiply(n)) for n in receivers], [(first + n, by_rank[n]) for n in senders])
        if not adds_in_place:
            multiply(own_rank, by_rank[own_rank])
        if whole is not None:
            exchanges.await_next()
            meanwhile(whole)
    return multiply(own_rank, addends, adds=True) if adds_in_place else addends.sum(0)  # in float32, and rounded once


def _begin_to_gather(group: ModelParallelGroup, exchanges: Exchanges, part: Tensor, length: int) -> Tensor:
    """Begin one exchange, and return the matrix that has the rows of all ranks after it."""
    part = part.detach().contiguous()
    whole = part.new_empty(length, part.shape[1])
    places = dict(zip(group.degrees.tensor_group(group.rank), whole.tensor_split(group.tensor), strict=True))
    own_rows = places.pop(group.rank)
    own_rows.copy_(part)
    exchanges.begin([(peer, own_rows) for peer in places], [*places.items()])
    return whole


def _linear_scatter(handle: Tensor, rows: Tensor, weight: Tensor, length: int, summed: Tensor | None) -> Tensor:
    """Compute `linear_scatter`, whose result has this `length`."""
    return _scatter_products(handle, [(rows, weight.t())])


def _save_factors(ctx: Any, inputs: tuple[Tensor, Tensor, Tensor, int, Tensor | None], output: Tensor) -> None:
    ctx.handle, rows, ctx.weight, _, ctx.summed = inputs
    ctx.length = len(rows)
    ctx.save_for_backward(rows if ctx.weight.requires_grad else None, ctx.weight)


def _linear_scatter_backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
    rows, weight = ctx.saved_tensors
    whole, of_rows = GATHER_LINEARS(ctx.handle, gradient, [weight.t()], ctx.length, [])
    if rows is None:
        of_weight = None
    elif is_traced(ctx.handle):
        of_weight = whole.t() @ rows if ctx.summed is None else ADD_PRODUCT(ctx.summed, rows, whole)
    else:
        of_weight = weight_gradient(ctx.weight, rows, whole)
    return None, of_rows, of_weight, None, None


class _GatherLinears(torch.autograd.Function):
    """Computes `gather_linears` uncompiled, where the weights' gradients can be postponed; see `split_backward`."""

    @staticmethod
    def forward(ctx: Any, handle: Tensor, length: int, part: Tensor, *weights: Tensor) -> tuple[Tensor, ...]:
        results = _gather_linears(handle, part, [*weights], length, [])
        _save_gathered(ctx, (handle, part, weights, length, []), results)
        return tuple(results)

    @staticmethod
    def backward(ctx: Any, of_whole: Tensor | None, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        part, *weights = ctx.saved_tensors
        of_weights: list[Tensor | None] = [None] * len(weights)

        def meanwhile(whole: Tensor) -> None:
            for number, (weight, gradient) in enumerate(zip(ctx.weights, gradients, strict=True)):
                if gradient is not None and weight.requires_grad:
                    of_weights[number] = weight_gradient(weight, whole, gradient)

        factors = [(x, weight) for x, weight in zip(gradients, weights, strict=True) if x is not None]
        if factors:
            return None, None, _scatter_products(ctx.handle, factors, of_whole, part, meanwhile), *of_weights
        return None, None, None if of_whole is None else _scattered(ctx, of_whole), *of_weights


def _save_gathered(ctx: Any, inputs: tuple[Any, ...], output: Sequence[Tensor]) -> None:
    ctx.set_materialize_grads(False)  # mostly, only the products are used
    ctx.handle, part, ctx.weights, _, ctx.summed = inputs
    ctx.length = len(part)
    ctx.save_for_backward(part if any(weight.requires_grad for weight in ctx.weights) else None, *ctx.weights)


def _scattered(ctx: Any, of_whole: Tensor) -> Tensor:
    """Return the gradient of a rank's rows, if none of their products was used."""
    return REDUCE_SCATTER(ctx.handle, of_whole, 0, ctx.length)


def _compiled_gather_backward(ctx: Any, gradients: Sequence[Tensor | None]) -> tuple[Any, ...]:
    """Return the gradients of `gather_linears`, from one operator that has the weights' products, too."""
    of_whole, *of_products = gradients
    part, *weights = ctx.saved_tensors
    of_handles = [None] * len(ctx.summed)
    used = [number for number, gradient in enumerate(of_products) if gradient is not None]
    if not used:
        return None, None if of_whole is None else _scattered(ctx, of_whole), [None] * len(weights), None, of_handles
    trained = [number for number in used if ctx.weights[number].requires_grad]
    factors = [of_products[number] for number in used], [weights[number] for number in used]
    summed = [ctx.summed[number] for number in trained if ctx.summed]
    places = [*map(used.index, trained)]
    of_part, *results = GATHER_BACKWARD(ctx.handle, *factors, of_whole, part, summed, places, ctx.length)
    of_weights = {} if summed else dict(zip(trained, results, strict=True))
    return None, of_part, [of_weights.get(number) for number in range(len(weights))], None, of_handles


def _gather_linears_backward(
    handle: Tensor,
    gradients: list[Tensor],
    weights: list[Tensor],
    of_whole: Tensor | None,
    part: Tensor | None,
    summed: list[Tensor],
    trained: list[int],
    length: int,
) -> list[Tensor]:
    """Return the gradient of this rank's rows, of this `length`, and then those of the weights that are `trained`.

    If these have handles (`summed`), their gradients are handed over instead.
    """
    of_weights = list[Tensor]()

    def meanwhile(whole: Tensor) -> None:
        for place, number in enumerate(trained):
            if summed:
                ADD_PRODUCT.function(summed[place], whole, gradients[number])
            else:
                of_weights.append(gradients[number].t().mm(whole))

    return [_scatter_products(handle, [*zip(gradients, weights, strict=True)], of_whole, part, meanwhile), *of_weights]


def _empty_gradients(_handle: Tensor, _gradients: list[Tensor], weights: list[Tensor], *others: Any) -> list[Tensor]:
    *_, summed, trained, length = others
    shapes = (length, weights[0].shape[1]), *(weights[number].shape for number in trained if not summed)
    return [weights[0].new_empty(shape) for shape in shapes]


GATHER_LINEARS = Ordered(_gather_linears, _empty_gathered)
GATHER_LINEARS.set_backward(_save_gathered, _compiled_gather_backward)
GATHER_BACKWARD = Ordered(_gather_linears_backward, _empty_gradients)
LINEAR_SCATTER = Ordered(_linear_scatter, lambda _, rows, weight, length, summed: rows.new_empty(length, len(weight)))
LINEAR_SCATTER.set_backward(_save_factors, _linear_scatter_backward)
