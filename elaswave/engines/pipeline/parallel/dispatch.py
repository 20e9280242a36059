"""Moves rows to the ranks of their experts and back, behind the experts' products (https://arxiv.org/abs/2006.16668).

A rank's rows leave sorted by expert. They arrive in order of expert and then of sender, as grouped products take them,
so nothing sorts them again. A rank's experts take turns in a few *rounds*, so that the rows of one round travel while
another is multiplied. Dispatching before products and combining after them are each other's transposes.

A *block* is what one rank has for one expert. Large blocks are messages of their own, which arrive in their place. For
small ones that would cost the host more than a copy costs the device, so they share a message. No bit depends on that.
"""

from collections.abc import Sequence
from functools import cache, partial
from itertools import accumulate, chain
from math import gcd
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from elaswave.base.patches import Patch
from elaswave.engines.pipeline.layers.operators import Ordered
from elaswave.engines.pipeline.parallel.group import Exchanges, ModelParallelGroup, group_of
from elaswave.state.weight_shards import part_of

UNKNOWN_LENGTHS = Patch(
    name="unknown-lengths",
    reads=("torch:_check",),
    reason="The compiler learns that the number of an expert's rows is a size, and compiles once for all of them.",
    tested="torch",
    switch="Only with tensor or expert parallelism.",
)
UNKNOWN_LENGTHS.check()  # here, as compiled code can't

ROUNDS_MAX = 4
MESSAGE_ELEMENTS = 1 << 21  # blocks of this mean size take a GPU longer to copy than the host takes for a message
PRODUCT_ELEMENTS = 1 << 21  # a product of this size fills a GPU by itself, with a tile for each multiprocessor
GROUPED_ALIGNMENT = 16  # bytes that `grouped_mm` needs between rows

Routed = tuple[Tensor, Tensor, Tensor, Tensor, Tensor]


class Counts(NamedTuple):
    """How many rows go to the experts.

    Attributes:
        table: (ranks, experts) on the host, by the rank that has the rows.
        loads: (own experts,) on the device, from all ranks together.
    """

    table: Tensor
    loads: Tensor


def route_rows(
    group: ModelParallelGroup, chosen: Tensor, num_experts: int, num_own: int
) -> tuple[Counts, int, Tensor, Tensor]:
    """Tell all ranks this one's rows for each expert; also return how many will arrive for its `num_own` experts.

    This is the only wait of the host. To the compiler, the number is unknown: its code is the same for any. Meanwhile
    the device sorts by expert: the last results are each row's index in `chosen`, and the row of each entry there.
    """
    choices = chosen.flatten()
    own_counts = (choices[:, None] == torch.arange(num_experts, device=choices.device)).sum(0)
    table, loads, arriving, order, places = ROUTE_ROWS(group.handle, choices, own_counts, group.size, num_own)
    length = arriving.item()
    torch._check(length >= 0)
    return Counts(table, loads), length, order, places.view_as(chosen)


def dispatch(group: ModelParallelGroup, rows: Tensor, matrices: Tensor | None, counts: Counts, length: int) -> Tensor:
    """Return the `length` rows that arrive, each times its expert's matrix, if there are `matrices`."""
    return DISPATCH(group.handle, rows, matrices, *counts, length, None)[0]


def combine(group: ModelParallelGroup, rows: Tensor, matrices: Tensor | None, counts: Counts, length: int) -> Tensor:
    """Multiply the experts' rows as `dispatch` does, and return the `length` rows that come back, as they had left."""
    return COMBINE(group.handle, rows, matrices, *counts, length, None)[0]


def _route_rows(handle: Tensor, choices: Tensor, own_counts: Tensor, size: int, num_own: int) -> Routed:
    group = group_of(handle)
    table = own_counts.new_empty(size, 2, len(own_counts))
    receives = [*enumerate(table.unbind())]
    message = torch.stack([own_counts, ~own_counts], out=receives.pop(group.rank)[1])
    with group.exchanges() as exchanges:
        exchanges.begin([(peer, message) for peer, _ in receives], receives)
    first = part_of(len(own_counts), size, group.rank).start

    def meanwhile() -> tuple[Tensor, Tensor, Tensor]:
        order = choices.argsort(stable=True)
        return table[:, 0, first : first + num_own].sum(0), order, order.argsort()

    on_host, (loads, order, places) = group.read_counts(table, meanwhile)
    return on_host, loads, on_host[:, first : first + num_own].sum(), order, places


def _empty_routed(handle: Tensor, choices: Tensor, own_counts: Tensor, size: int, num_own: int) -> Routed:
    order, places = (own_counts.new_empty(choices.shape) for _ in range(2))
    return handle.new_empty(size, len(own_counts)), own_counts.new_empty(num_own), handle.new_empty(()), order, places


@cache
def _shares(num_experts: int, size: int, num_rounds: int) -> list[slice]:
    """Return the experts that each of `size` ranks multiplies in each round, by rank and then by round."""
    held = [part_of(num_experts, size, rank) for rank in range(size)]
    parts = [
        (experts.start, part_of(len(experts), num_rounds, number)) for experts in held for number in range(num_rounds)
    ]
    return [slice(first + part.start, first + part.stop) for first, part in parts]


class _Routes:
    """The messages of one dispatch or combine, of rows with this `width`. All ranks choose alike, by the `table`.

    The device waits while the first messages are made, so each tensor is cut once, for all rounds and ranks.

    Attributes:
        experts: by round, some of this rank's own.
        loads: the numbers of rows of this rank's experts.
        lengths: by round, the number of rows that arrive.
    """

    def __init__(self, handle: Tensor, table: Tensor, width: int) -> None:
        self.group = group = group_of(handle)
        size, rank = group.size, group.rank
        self._peers = [peer for peer in range(size) if peer != rank]
        counts: list[list[int]] = table.tolist()
        self._own_counts = counts[rank]
        num_experts = len(self._own_counts)
        elements = width * sum(map(sum, counts)) // size
        num_rounds = min(ROUNDS_MAX, num_experts // size) if elements >= group.overlap_elements else 1
        self._are_blocks_messages = num_experts <= size * num_rounds or elements >= MESSAGE_ELEMENTS * num_experts
        self._shares = _shares(num_experts, size, num_rounds)
        own_shares = self._shares[rank * num_rounds : (rank + 1) * num_rounds]
        first = own_shares[0].start
        by_expert = [*zip(*[row[first : own_shares[-1].stop] for row in counts], strict=True)]
        self.experts = [slice(share.start - first, share.stop - first) for share in own_shares]
        self.loads = [*map(sum, by_expert)]
        self._blocks = [[*chain(*by_expert[experts])] for experts in self.experts]  # by expert and then by sender
        self.lengths = [*map(sum, self._blocks)]

    def cut(self, rows: Tensor) -> list[Sequence[Tensor]]:
        """Cut this rank's sorted rows by round, and then by the rank that has their experts."""
        starts = [*accumulate(self._own_counts, initial=0)]
        parts = rows.split_with_sizes([starts[share.stop] - starts[share.start] for share in self._shares])
        step = len(self.experts)
        return [parts[number::step] for number in range(step)]

    def begin_dispatch(self, exchanges: Exchanges, turn: int, rows: Sequence[Tensor], arrived: Tensor) -> list[Tensor]:
        """Begin to send a round's `cut` rows and to fill `arrived`; return the blocks that are to be joined there."""
        size, rank = self.group.size, self.group.rank
        sizes, sends = self._blocks[turn], self._own_messages(turn, rows)
        if self._are_blocks_messages:
            blocks = arrived.split_with_sizes(sizes)
            exchanges.begin(sends, self._messages_of(blocks))
            torch.split_with_sizes_copy(rows[rank], sizes[rank::size], out=blocks[rank::size])
            return []
        by_peer = [sizes[peer::size] for peer in self._peers]
        totals: list[int] = [*map(sum, by_peer)]
        shared = arrived.new_empty(sum(totals), arrived.shape[1])
        exchanges.begin(sends, [*zip(self._peers, shared.split_with_sizes(totals), strict=True)])
        others = shared.split_with_sizes([*chain(*by_peer)])
        step = len(sizes) // size
        by_sender = *others[: rank * step], *rows[rank].split_with_sizes(sizes[rank::size]), *others[rank * step :]
        return [block for expert in range(step) for block in by_sender[expert::step]]

    def begin_combine(self, exchanges: Exchanges, turn: int, results: Tensor, returned: Sequence[Tensor]) -> None:
        """Begin to send a round's `results` to where their rows came from, and to fill the `cut` rows `returned`."""
        size, rank = self.group.size, self.group.rank
        sizes = self._blocks[turn]
        blocks = results.split_with_sizes(sizes)
        if self._are_blocks_messages:
            sends = self._messages_of(blocks)
        else:
            shared = torch.cat([block for peer in self._peers for block in blocks[peer::size]])
            totals: list[int] = [*map(sum, [sizes[peer::size] for peer in self._peers])]
            sends = [*zip(self._peers, shared.split_with_sizes(totals), strict=True)]
        exchanges.begin(sends, self._own_messages(turn, returned))
        torch.cat(blocks[rank::size], out=returned[rank])

    def _messages_of(self, blocks: Sequence[Tensor]) -> list[tuple[int, Tensor]]:
        """Return a message for each block of another rank, given those of this rank's experts in a round."""
        return [(peer, block) for peer in self._peers for block in blocks[peer :: self.group.size]]

    def _own_messages(self, turn: int, rows: Sequence[Tensor]) -> list[tuple[int, Tensor]]:
        """Return the messages with this rank's `cut` rows for the others' experts in a round."""
        if not self._are_blocks_messages:
            return [(peer, rows[peer]) for peer in self._peers]
        sizes = [self._own_counts[share] for share in self._shares[turn :: len(self.experts)]]
        return [(peer, block) for peer in self._peers for block in rows[peer].split_with_sizes(sizes[peer])]


def _is_grouped(rows: Tensor, matrices: Tensor) -> bool:
    """Return whether `grouped_mm` takes these, without a wait for the host: on GPUs only in bfloat16."""
    experts, inputs, outputs = matrices.shape
    is_aligned = gcd(inputs, outputs) * matrices.itemsize % GROUPED_ALIGNMENT == 0
    return is_aligned and rows.shape[0] > 0 and experts > 1 and (rows.is_cpu or rows.dtype is torch.bfloat16)


def _products(rows: Tensor, matrices: Tensor, sizes: list[int], loads: Tensor, out: Tensor | None = None) -> Tensor:
    """Multiply each expert's rows by its matrix; `sizes` has their numbers, and `loads` the same on the device.

    A grouped product can't write to `out`. Large products do so one by one, which saves the copy.
    """
    is_large = out is not None and out.numel() >= PRODUCT_ELEMENTS * len(sizes)
    if not is_large and _is_grouped(rows, matrices):
        products = functional.grouped_mm(rows, matrices, offs=loads.cumsum(0, dtype=torch.int32))
        return products if out is None else out.copy_(products)
    out = rows.new_empty(len(rows), matrices.shape[2]) if out is None else out
    factors = rows.split_with_sizes(sizes), matrices.unbind()
    for x, matrix, product in zip(*factors, out.split_with_sizes(sizes), strict=True):
        torch.mm(x, matrix, out=product)
    return out


def _matrices_gradient(rows: Tensor, gradient: Tensor, matrices: Tensor, sizes: list[int], loads: Tensor) -> Tensor:
    """Return the gradient of the `matrices` in `_products`, laid out in memory as they are."""
    if not matrices.is_contiguous():
        return _matrices_gradient(gradient, rows, matrices.mT.contiguous(), sizes, loads).mT
    if _is_grouped(rows, matrices):
        return functional.grouped_mm(rows.t(), gradient, offs=loads.cumsum(0, dtype=torch.int32))
    out = matrices.new_empty(matrices.shape)
    for x, y, product in zip(rows.split_with_sizes(sizes), gradient.split_with_sizes(sizes), out, strict=True):
        torch.mm(x.t(), y, out=product)
    return out


def _dispatch(
    handle: Tensor,
    rows: Tensor,
    matrices: Tensor | None,
    table: Tensor,
    loads: Tensor,
    length: int,
    gradient: Tensor | None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the result of `dispatch`, the rows that were multiplied, and the gradient of the matrices.

    That needs the result's `gradient`, which the backward pass of `combine` knows beforehand. What is missing is empty.
    """
    rows = rows.detach().contiguous()
    routes = _Routes(handle, table, rows.shape[1])
    arrived = rows.new_empty(length, rows.shape[1])
    leaving, parts = routes.cut(rows), arrived.split_with_sizes(routes.lengths)
    products = None if matrices is None or len(parts) == 1 else rows.new_empty(length, matrices.shape[2])
    outs = () if products is None else products.split_with_sizes(routes.lengths)
    with routes.group.exchanges() as exchanges:
        begun = (routes.begin_dispatch(exchanges, turn, leaving[turn], part) for turn, part in enumerate(parts))
        following = next(begun)
        for turn, experts in enumerate(routes.experts):
            blocks, following = following, next(begun, [])
            exchanges.await_next()
            if blocks:
                torch.cat(blocks, out=parts[turn])
            if matrices is None:
                continue
            factors = parts[turn], matrices[experts], routes.loads[experts], loads[experts]
            if outs:
                _products(*factors, out=outs[turn])
            else:  # the only round
                products = _products(*factors)
    if matrices is None or products is None:
        return arrived, rows.new_empty(0), rows.new_empty(0)
    if gradient is None:
        return products, arrived, rows.new_empty(0)
    return products, arrived, _matrices_gradient(arrived, gradient.contiguous(), matrices, routes.loads, loads)


def _combine(
    handle: Tensor,
    rows: Tensor,
    matrices: Tensor | None,
    table: Tensor,
    loads: Tensor,
    length: int,
    gradient: Tensor | None,
) -> tuple[Tensor, Tensor]:
    """Return the result of `combine`, and given the products' `gradient` that of the matrices, as `_dispatch` does."""
    rows = rows.detach().contiguous()
    returned = _empty_results(rows, matrices, length)
    routes = _Routes(handle, table, returned.shape[1])
    parts, returning = rows.split_with_sizes(routes.lengths), routes.cut(returned)
    with routes.group.exchanges() as exchanges:
        for turn, experts in enumerate(routes.experts):
            results = parts[turn]
            if matrices is not None:
                results = _products(results, matrices[experts], routes.loads[experts], loads[experts])
            routes.begin_combine(exchanges, turn, results, returning[turn])
        if matrices is None or gradient is None:
            return returned, rows.new_empty(0)
        return returned, _matrices_gradient(rows, gradient.contiguous(), matrices, routes.loads, loads)


def _empty_results(rows: Tensor, matrices: Tensor | None, length: int) -> Tensor:
    return rows.new_empty(length, rows.shape[1] if matrices is None else matrices.shape[2])


def _empty_combined(_handle: Tensor, rows: Tensor, matrices: Tensor | None, *others: Any) -> tuple[Tensor, Tensor]:
    *_, length, gradient = others
    results = _empty_results(rows, matrices, length)
    if matrices is None or gradient is None:
        return results, rows.new_empty(0)
    return results, rows.new_empty(matrices.shape) if matrices.is_contiguous() else rows.new_empty(matrices.mT.shape).mT


def _empty_dispatched(handle: Tensor, rows: Tensor, matrices: Tensor | None, *others: Any) -> tuple[Tensor, ...]:
    results, of_matrices = _empty_combined(handle, rows, matrices, *others)
    return results, rows.new_empty(0 if matrices is None else (results.shape[0], rows.shape[1])), of_matrices


def _save(is_dispatch: bool, ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, ...]) -> None:
    ctx.set_materialize_grads(False)
    ctx.handle, rows, matrices, ctx.table, loads, *_ = inputs
    ctx.length = rows.shape[0]
    multiplied = output[1] if is_dispatch else rows
    ctx.save_for_backward(matrices, loads, multiplied if matrices is not None and matrices.requires_grad else None)


def _backward(transpose: Ordered, ctx: Any, gradient: Tensor | None, *_others: object) -> tuple[Tensor | None, ...]:
    if gradient is None:
        return (None,) * 7
    matrices, loads, multiplied = ctx.saved_tensors
    transposed = None if matrices is None else matrices.mT
    of_rows, *_, of_transposed = transpose(ctx.handle, gradient, transposed, ctx.table, loads, ctx.length, multiplied)
    return None, of_rows, None if multiplied is None else of_transposed.mT, None, None, None, None


ROUTE_ROWS = Ordered(_route_rows, _empty_routed)
DISPATCH = Ordered(_dispatch, _empty_dispatched)
COMBINE = Ordered(_combine, _empty_combined)
DISPATCH.set_backward(partial(_save, True), partial(_backward, COMBINE))
COMBINE.set_backward(partial(_save, False), partial(_backward, DISPATCH))
