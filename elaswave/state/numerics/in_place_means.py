"""Means of gradients for workers on one host, which read each other's memory.

Memory traffic is most of the cost. So nothing is packed or sent: each worker computes the means of its share of the
elements from the tensors of all, block by block, and then copies the shares of the others.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import itemgetter
from typing import Any, NamedTuple

import torch

from elaswave.base.allocation import scratch
from elaswave.base.kernels import loops
from elaswave.base.ranges import Range
from elaswave.communicator.background_reader import BackgroundReader
from elaswave.communicator.collectives import ExposedTensors, Table, table_of
from elaswave.communicator.group import Group
from elaswave.communicator.link import Transfer
from elaswave.state.numerics.collectives import CollectiveGroup, equal_shares
from elaswave.state.numerics.threads import has_idle_core

BLOCK = 1 << 16  # elements that are summed at a time, so that they stay in the cache
MEAN_BYTES = torch.float32.itemsize

OptionalTensors = Sequence[torch.Tensor | None]


class Piece(NamedTuple):
    """The elements that a parameter has in a range of all elements."""

    number: int  # of the parameter
    in_parameter: slice
    in_range: slice


@dataclass(frozen=True)
class Share:
    """The elements that one worker computes: it takes them in `blocks`, and the others copy them in `pieces`."""

    bounds: Sequence[Range]
    start: int
    stop: int

    @cached_property
    def pieces(self) -> list[Piece]:
        return pieces_in(self.bounds, self.start, self.stop)

    @cached_property
    def blocks(self) -> list[list[Piece]]:
        block_starts = range(self.start, self.stop, BLOCK)
        return [pieces_in(self.bounds, first, min(first + BLOCK, self.stop)) for first in block_starts]


def pieces_in(bounds: Sequence[Range], start: int, stop: int) -> list[Piece]:
    """Return the piece that each parameter has in the elements from `start` to `stop`.

    `bounds`: the range of each parameter in the order of all elements.
    """
    pieces = list[Piece]()
    for index in range(bisect_right(bounds, start, key=itemgetter(1)), bisect_left(bounds, stop, key=itemgetter(0))):
        offset, end = bounds[index]
        low = max(start, offset)
        high = min(stop, end)
        if low < high:
            pieces.append(Piece(index, slice(low - offset, high - offset), slice(low - start, high - start)))
    return pieces


class InPlaceMeans:
    """Computes means of the parameters that have these `bounds` in the order of all elements."""

    def __init__(self, bounds: Sequence[Range]) -> None:
        self._bounds = bounds
        self._shares: dict[tuple[range, int], list[Share]] = {}  # by bucket and number of workers
        self._background_reader: BackgroundReader | None = None

    def collectives_for_thread(self, workers: CollectiveGroup) -> CollectiveGroup | None:
        """Return the group that a second thread can pass to `compute`.

        It is None until the main thread has computed with these workers.
        """
        if (
            not isinstance(workers, Group)
            or self._background_reader is None
            or not self._background_reader.serves(workers)
        ):
            return None
        reader: Any = self._background_reader  # it has only `exposing`, which is all that `compute` needs of it
        return reader

    def compute(
        self,
        workers: CollectiveGroup,
        bucket: range,
        totals: OptionalTensors,
        gradients: OptionalTensors,
        exponents: Sequence[int] | None,
        weight: float,
    ) -> list[torch.Tensor] | None:
        """Return the means of a bucket of parameters over all workers; None if these can't read each other's memory.

        `totals` are this worker's sums of earlier batches, or the floats of a single one; `gradients` are those of its
        last one. Fast sums have no `exponents`.
        """
        # separate memory for each, as bits of an optimizer's kernels may depend on the alignment
        means = [scratch(stop - start) for start, stop in self._bounds[bucket.start : bucket.stop]]
        allows_thread = isinstance(workers, Group) and has_idle_core(workers.size)
        # Background threads of later steps synchronize through this tensor; see `BackgroundReader`.
        sync_flags = torch.zeros(3, dtype=torch.int64) if allows_thread else None
        tensors = [*totals, *gradients, *means, sync_flags]
        shares = self._shares_of(bucket, workers)
        if workers.size == 1:
            _compute_share(shares[0], [table_of(tensors)], len(bucket), exponents, weight)
            return means
        with workers.exposing(tensors) as exposed:
            if exposed is None:
                return None
            _compute_share(shares[workers.rank], exposed.tables, len(bucket), exponents, weight, exposed, workers.rank)
            exposed.meet()
            _copy_other_shares(shares, exposed, 2 * len(bucket), workers.rank)
        if isinstance(workers, Group):
            # their addresses; 0 for a worker without an idle core
            sync_flag_addresses = [table[-1][0] for table in exposed.tables]
            self._background_reader = (
                BackgroundReader(workers, sync_flags, sync_flag_addresses)
                if sync_flags is not None and all(sync_flag_addresses)
                else None
            )
        return means

    def _shares_of(self, bucket: range, workers: CollectiveGroup) -> list[Share]:
        """Return for each worker its equal share of a bucket's elements, whose means it computes; cached."""
        key = bucket, workers.size
        if key not in self._shares:
            bounds = self._bounds[bucket.start : bucket.stop]
            first = bounds[0][0] if bounds else 0
            ranges = equal_shares(bounds[-1][1] - first, workers) if bounds else []
            self._shares[key] = [Share(bounds, first + start, first + stop) for start, stop in ranges]
        return self._shares[key]


def _compute_share(
    share: Share,
    tables: Sequence[Table],
    num_parameters: int,
    exponents: Sequence[int] | None,
    weight: float,
    exposed: ExposedTensors | None = None,
    own_rank: int = 0,
) -> None:
    """Compute this worker's share of the means from the memory of all workers, block by block.

    Args:
        tables: for each worker, the addresses and element sizes of its totals, its gradients, and its means.
        exponents: those of the parameters' fixed-point scales; None for fast sums.
        weight: the divisor of the sums.
        exposed: reads the other workers' memory; None if this worker is alone.
    """
    addends = [
        (rank, tensors, None if rank == own_rank else scratch(BLOCK, torch.int64))  # room for a block of any dtype
        for rank, table in enumerate(tables)
        for tensors in (table[:num_parameters], table[num_parameters : 2 * num_parameters])
        if any(map(any, tensors))
    ]
    means = tables[own_rank][2 * num_parameters :]
    scales = [(0, 0)] * num_parameters if exponents is None else [*map(loops.scale_bits, exponents)]
    for block in share.blocks:
        # A row for `loops.mean`: length, scale, the means' address, then each addend's address and element size.
        rows = [
            [span.stop - span.start, *scales[index], means[index][0] + MEAN_BYTES * span.start]
            for index, span, _ in block
        ]
        for rank, tensors, buffer in addends:
            transfers = list[Transfer]()
            for row, (index, span, in_block) in zip(rows, block, strict=True):
                address, itemsize = tensors[index]
                address += itemsize * span.start
                if address and buffer is not None:
                    copy_address = buffer.data_ptr() + buffer.itemsize * in_block.start
                    transfers.append((address, copy_address, itemsize * (span.stop - span.start)))
                    address = copy_address
                row += address, itemsize
            if exposed is not None and transfers:
                exposed.copy(rank, transfers)
        loops.mean(rows, weight)


def _copy_other_shares(shares: Sequence[Share], exposed: ExposedTensors, first_mean: int, own_rank: int) -> None:
    """Copy the means that the other workers have computed. `first_mean`: where the means begin in each table."""
    own_means = exposed.tables[own_rank][first_mean:]
    for rank, share in enumerate(shares):
        if rank == own_rank:
            continue
        means = exposed.tables[rank][first_mean:]
        transfers = list[Transfer]()
        for index, span, _ in share.pieces:
            offset = MEAN_BYTES * span.start
            # A transfer is the address in the other worker, the address here, and the number of bytes.
            transfers.append((means[index][0] + offset, own_means[index][0] + offset, MEAN_BYTES * span.stop - offset))
        exposed.copy(rank, transfers)
