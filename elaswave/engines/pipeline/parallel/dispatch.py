"""Moves rows to the ranks of their experts and back, behind the experts' products (https://arxiv.org/abs/2006.16668).

A rank's rows leave sorted by expert. They arrive in order of expert and then of sender, as grouped products take them,
so nothing sorts them again. A rank's experts take turns in a few *rounds*, so that the rows of one round travel while
another is multiplied. Dispatching before products and combining after them are each other's transposes.

A *block* is what one rank has for one expert. Large blocks are messages of their own, which arrive in their place. For
small ones that would cost the host more than a copy costs the device, so they share a message. No bit depends on that.
"""

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, chain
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
    switch="Only with tensor or expert parallelism, for a mixture of experts.",
)

ROUNDS_MAX = 4
MESSAGE_ELEMENTS = 1 << 21  # blocks of this mean size take a GPU longer to copy than the host takes for a message
GROUPED_ALIGNMENT = 16  # bytes that `grouped_mm` needs between rows


class Counts(NamedTuple):
    """How many rows go to the experts.

    Attributes:
        table: (ranks, experts) on the host, by the rank that has the rows.
        loads: (own experts,) on the device, from all ranks together.
    """

    table: Tensor
    loads: Tensor


def count_rows(group: ModelParallelGroup, own_counts: Tensor, num_own: int) -> tuple[Counts, int]:
    """Tell all ranks this one's rows for each expert; also return how many will arrive for its `num_own` experts.

    This is the only wait of the host. To the compiler, the number is unknown: its code is the same for any.
    """
    table, loads, arriving = COUNT_ROWS(group.handle, own_counts, group.size, num_own)
    length = arriving.item()
    torch._check(length >= 0)
    return Counts(table, loads), length


def dispatch(group: ModelParallelGroup, rows: Tensor, matrices: Tensor | None, counts: Counts, length: int) -> Tensor:
    """Return the `length` rows that arrive, each times its expert's matrix, if there are `matrices`."""
    return DISPATCH(group.handle, rows, matrices, *counts, length, None)[0]


def combine(group: ModelParallelGroup, rows: Tensor, matrices: Tensor | None, counts: Counts, length: int) -> Tensor:
    """Multiply the experts' rows as `dispatch` does, and return the `length` rows that come back, as they had left."""
    return COMBINE(group.handle, rows, matrices, *counts, length, None)[0]


def _count_rows(handle: Tensor, own_counts: Tensor, size: int, num_own: int) -> tuple[Tensor, Tensor, Tensor]:
    group = group_of(handle)
    table = own_counts.new_empty(size, 2, len(own_counts))
    group.exchange(range(size), [torch.stack([own_counts, ~own_counts])] * size, table.unbind())
    first = part_of(len(own_counts), size, group.rank).start
    loads = table[:, 0, first : first + num_own].sum(0)
    on_host = group.read_counts(table)
    return on_host, loads, on_host[:, first : first + num_own].sum()


def _empty_counts(handle: Tensor, own_counts: Tensor, size: int, num_own: int) -> tuple[Tensor, Tensor, Tensor]:
    return handle.new_empty(size, len(own_counts)), own_counts.new_empty(num_own), handle.new_empty(())


class _Round(NamedTuple):
    """Some of this rank's experts, and as large a share of each other rank's.

    Attributes:
        experts: among this rank's own.
        rows: of these experts, among those that arrive.
        blocks: their lengths, by expert and then by sender.
        own_rows, own_blocks: by receiver, this rank's sorted rows for it, and the lengths of their blocks.
    """

    experts: slice
    rows: slice
    blocks: list[int]
    own_rows: list[slice]
    own_blocks: list[list[int]]


class _Routes:
    """The messages of one dispatch or combine, of rows with this `width`. All ranks choose alike, by the `table`."""

    def __init__(self, handle: Tensor, table: Tensor, width: int) -> None:
        group = group_of(handle)
        self.group = group
        self._peers = [rank for rank in range(group.size) if rank != group.rank]
        counts: list[list[int]] = table.tolist()
        own_counts = counts[group.rank]
        held = [part_of(len(own_counts), group.size, rank) for rank in range(group.size)]
        own = held[group.rank]
        elements = width * sum(map(sum, counts)) // group.size
        num_rounds = min(ROUNDS_MAX, len(held[-1])) if elements >= group.overlap_elements else 1
        self._are_blocks_messages = len(held[0]) == num_rounds or elements >= MESSAGE_ELEMENTS * len(own_counts)
        by_expert = [*zip(*(row[own.start : own.stop] for row in counts), strict=True)]
        self.loads = [*map(sum, by_expert)]
        starts, own_starts = ([*accumulate(sizes, initial=0)] for sizes in (self.loads, own_counts))
        self.rounds = list[_Round]()
        for number in range(num_rounds):
            parts = {size: part_of(size, num_rounds, number) for size in {*map(len, held)}}
            shares = [experts[parts[len(experts)].start : parts[len(experts)].stop] for experts in held]
            first, stop = parts[len(own)].start, parts[len(own)].stop
            self.rounds.append(
                _Round(
                    experts=slice(first, stop),
                    rows=slice(starts[first], starts[stop]),
                    blocks=[*chain.from_iterable(by_expert[first:stop])],
                    own_rows=[slice(own_starts[share.start], own_starts[share.stop]) for share in shares],
                    own_blocks=[own_counts[share.start : share.stop] for share in shares],
                )
            )

    def begin_dispatch(self, exchanges: Exchanges, turn: _Round, rows: Tensor, arrived: Tensor) -> list[Tensor]:
        """Begin to fill a round's part of `arrived`; return the blocks that are then to be joined there, if any."""
        size, rank = self.group.size, self.group.rank
        own = rows[turn.own_rows[rank]]
        if self._are_blocks_messages:
            blocks = arrived.split_with_sizes(turn.blocks)
            exchanges.begin(self._own_messages(turn, rows), self._messages_of(blocks))
            torch.split_with_sizes_copy(own, turn.own_blocks[rank], out=blocks[rank::size])
            return []
        sizes = [turn.blocks[peer::size] for peer in self._peers]
        totals = [*map(sum, sizes)]
        shared = rows.new_empty(sum(totals), rows.shape[1])
        exchanges.begin(
            self._own_messages(turn, rows), [*zip(self._peers, shared.split_with_sizes(totals), strict=True)]
        )
        others = shared.split_with_sizes([*chain.from_iterable(sizes)])
        per_rank = len(turn.own_blocks[rank])
        by_sender = (
            *others[: rank * per_rank],
            *own.split_with_sizes(turn.own_blocks[rank]),
            *others[rank * per_rank :],
        )
        return [block for expert in range(per_rank) for block in by_sender[expert::per_rank]]

    def begin_combine(self, exchanges: Exchanges, turn: _Round, results: Tensor, returned: Tensor) -> None:
        """Begin to send a round's `results` to where their rows came from, and to receive this rank's in `returned`."""
        size, rank = self.group.size, self.group.rank
        blocks = results.split_with_sizes(turn.blocks)
        if self._are_blocks_messages:
            sends = self._messages_of(blocks)
        else:
            shared = torch.cat([block for peer in self._peers for block in blocks[peer::size]])
            totals = [sum(turn.blocks[peer::size]) for peer in self._peers]
            sends = [*zip(self._peers, shared.split_with_sizes(totals), strict=True)]
        exchanges.begin(sends, self._own_messages(turn, returned))
        torch.cat(blocks[rank::size], out=returned[turn.own_rows[rank]])

    def _messages_of(self, blocks: Sequence[Tensor]) -> list[tuple[int, Tensor]]:
        """Return a message for each block of another rank, given those of this rank's experts in a round."""
        return [(peer, block) for peer in self._peers for block in blocks[peer :: self.group.size]]

    def _own_messages(self, turn: _Round, rows: Tensor) -> list[tuple[int, Tensor]]:
        """Return the messages with this rank's sorted `rows` for the others' experts in a round."""
        shared = [(peer, rows[turn.own_rows[peer]]) for peer in self._peers]
        if not self._are_blocks_messages:
            return shared
        return [(peer, block) for peer, x in shared for block in x.split_with_sizes(turn.own_blocks[peer])]


def _is_grouped(rows: Tensor, matrices: Tensor) -> bool:
    """Return whether `grouped_mm` takes these, without a wait for the host: on GPUs only in bfloat16."""
    is_aligned = not any(size * matrices.itemsize % GROUPED_ALIGNMENT for size in matrices.shape[1:])
    return is_aligned and len(rows) > 0 and len(matrices) > 1 and (rows.is_cpu or rows.dtype is torch.bfloat16)


def _products(rows: Tensor, matrices: Tensor, sizes: list[int], loads: Tensor, out: Tensor | None = None) -> Tensor:
    """Multiply each expert's rows by its matrix; `sizes` has their numbers, and `loads` the same on the device."""
    if _is_grouped(rows, matrices):
        products = functional.grouped_mm(rows, matrices, offs=loads.cumsum(0, dtype=torch.int32))
        return products if out is None else out.copy_(products)
    out = rows.new_empty(len(rows), matrices.shape[2]) if out is None else out
    for x, matrix, product in zip(rows.split_with_sizes(sizes), matrices, out.split_with_sizes(sizes), strict=True):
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
    products = None if matrices is None or len(routes.rounds) == 1 else rows.new_empty(length, matrices.shape[2])
    with routes.group.exchanges() as exchanges:
        begun = (routes.begin_dispatch(exchanges, turn, rows, arrived[turn.rows]) for turn in routes.rounds)
        following = next(begun)
        for turn in routes.rounds:
            blocks, following = following, next(begun, [])
            exchanges.await_next()
            part = torch.cat(blocks, out=arrived[turn.rows]) if blocks else arrived[turn.rows]
            if matrices is None:
                continue
            factors = part, matrices[turn.experts], routes.loads[turn.experts], loads[turn.experts]
            if products is None:  # the only round
                products = _products(*factors)
            else:
                _products(*factors, out=products[turn.rows])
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
    with routes.group.exchanges() as exchanges:
        for turn in routes.rounds:
            results = rows[turn.rows]
            if matrices is not None:
                results = _products(results, matrices[turn.experts], routes.loads[turn.experts], loads[turn.experts])
            routes.begin_combine(exchanges, turn, results, returned)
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


COUNT_ROWS = Ordered(_count_rows, _empty_counts)
DISPATCH = Ordered(_dispatch, _empty_dispatched)
COMBINE = Ordered(_combine, _empty_combined)
DISPATCH.set_backward(partial(_save, True), partial(_backward, COMBINE))
COMBINE.set_backward(partial(_save, False), partial(_backward, DISPATCH))
