"""Means of gradients for workers on one host, which read each other's memory.

Memory traffic is most of the cost. So nothing is packed or sent: each worker computes the means of its share of the
elements from the tensors of all, block by block, and then copies the shares of the others.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from elaswave.base.device import scratch
from elaswave.base.kernels import in_torch, loops
from elaswave.base.ranges import Range
from elaswave.links.background_reader import BackgroundReader
from elaswave.links.collectives import ExposedTensors, table_of
from elaswave.links.group import Group
from elaswave.links.link import PIECES_MAX
from elaswave.state.numerics.collectives import CollectiveGroup, equal_shares
from elaswave.state.numerics.threads import has_idle_core

BLOCK = 1 << 16  # elements that are summed at a time, so that they stay in the cache
ELEMENT_BYTES_MAX = 8

OptionalTensors = Sequence[torch.Tensor | None]


@dataclass(frozen=True, slots=True)
class Share:
    """The elements that one worker computes, divided into pieces of single parameters, which are grouped in blocks.

    Attributes:
        parameters, offsets, sizes: for each piece its parameter, its offset there, and its size.
        block_starts: for each piece, the first piece in the same block.
        blocks: for each block, its first piece and its last piece + 1.
    """

    parameters: np.ndarray
    offsets: np.ndarray
    sizes: np.ndarray
    block_starts: np.ndarray
    blocks: list[tuple[int, int]]

    def memory_in(self, tables: np.ndarray) -> np.ndarray:
        """Where the pieces are, by tables of `ExposedTensors`: (..., pieces, 2), address and bytes; 0 for none."""
        memory = tables.take(self.parameters, -2)
        widths = memory[..., 1]
        memory[..., 0] += widths * self.offsets
        widths *= self.sizes
        return memory


def _share_of(bounds: Sequence[Range], start: int, stop: int) -> Share:
    pieces = list[tuple[int, int, int, int]]()
    blocks = list[tuple[int, int]]()
    first_element = start  # of the present block
    first_piece = 0
    for index, (low, high) in enumerate(bounds):
        position = max(low, start)
        while position < min(high, stop):
            if position - first_element == BLOCK or len(pieces) - first_piece == PIECES_MAX:
                blocks.append((first_piece, len(pieces)))
                first_element = position
                first_piece = len(pieces)
            end = min(high, stop, first_element + BLOCK)
            pieces.append((index, position - low, end - position, first_piece))
            position = end
    if len(pieces) > first_piece:
        blocks.append((first_piece, len(pieces)))
    parameters, offsets, sizes, block_starts = np.array(pieces, np.int64).reshape(-1, 4).T
    return Share(parameters, offsets, sizes, block_starts, blocks)


class InPlaceMeans:
    """Computes means of the parameters that have these `bounds` in the order of all elements."""

    def __init__(self, bounds: Sequence[Range]) -> None:
        self._bounds = bounds
        self._shares: dict[tuple[range, int], list[Share]] = {}  # by bucket and number of workers
        self._for_thread: BackgroundReader | None = None

    def collectives_for_thread(self, workers: CollectiveGroup) -> CollectiveGroup | None:
        """What a second thread can give to `compute`; None until the main thread has computed with these workers."""
        if not isinstance(workers, Group) or self._for_thread is None or not self._for_thread.serves(workers):
            return None
        only_exposes: Any = self._for_thread  # and always can, so no other operation is asked of it
        return only_exposes

    def compute(
        self,
        workers: CollectiveGroup,
        bucket: range,
        totals: OptionalTensors,
        gradients: OptionalTensors,
        exponents: Sequence[int] | None,
        weight: float,
    ) -> list[torch.Tensor] | None:
        """The means of neighbouring parameters over all workers; None if these can't read each other's memory.

        `totals` are this worker's sums of earlier batches, `gradients` those of its last one. Fast sums have no
        `exponents`.
        """
        # separate memory for each, as bits of an optimizer's kernels may depend on the alignment
        means = [scratch(stop - start) for start, stop in self._bounds[bucket.start : bucket.stop]]
        allows_thread = isinstance(workers, Group) and has_idle_core(workers.size)
        board = torch.zeros(3, dtype=torch.int64) if allows_thread else None
        tensors = [*totals, *gradients, *means, board]
        shares = self._shares_of(bucket, workers)
        if workers.size == 1:
            _compute_share(shares[0], table_of(tensors)[None], len(bucket), exponents, weight)
            return means
        with workers.exposing(tensors) as exposed:
            if exposed is None:
                return None
            _compute_share(shares[workers.rank], exposed.tables, len(bucket), exponents, weight, exposed, workers.rank)
            exposed.meet()
            _copy_other_shares(shares, exposed, exposed.tables[:, 2 * len(bucket) :], workers.rank)
        if isinstance(workers, Group):
            boards = exposed.tables[:, -1, 0]  # none where all cores compute
            self._for_thread = (
                BackgroundReader(workers, board, boards.tolist()) if board is not None and boards.all() else None
            )
        return means

    def _shares_of(self, bucket: range, workers: CollectiveGroup) -> list[Share]:
        key = bucket, workers.size
        if key not in self._shares:
            bounds = self._bounds[bucket.start : bucket.stop]
            first = bounds[0][0] if bounds else 0
            ranges = equal_shares(bounds[-1][1] - first, workers) if bounds else []
            self._shares[key] = [_share_of(bounds, first + start, first + stop) for start, stop in ranges]
        return self._shares[key]


def _compute_share(
    share: Share,
    tables: np.ndarray,
    num_parameters: int,
    exponents: Sequence[int] | None,
    weight: float,
    exposed: ExposedTensors | None = None,
    own_rank: int = 0,
) -> None:
    """Write this worker's share of the means. Each worker's table lists its totals, its gradients, and its means."""
    reads = list[tuple[int, np.ndarray, np.ndarray]]()  # a worker's rank, its memory, and a buffer for one block
    addends = list[tuple[np.ndarray, np.ndarray]]()  # per piece: its address here, and its bytes per element
    all_memory = share.memory_in(tables[:, : 3 * num_parameters].reshape(len(tables), 3, num_parameters, 2))
    for rank, kind in np.argwhere(all_memory[:, :2, :, 1].any(2)).tolist():
        memory = all_memory[rank, kind]
        addresses, num_bytes = memory.T
        if rank != own_rank:
            buffer = np.empty(ELEMENT_BYTES_MAX * BLOCK, np.uint8)
            reads.append((rank, memory, buffer))
            offsets = num_bytes.cumsum() - num_bytes
            addresses = np.where(num_bytes, buffer.ctypes.data + offsets - offsets[share.block_starts], 0)
        addends.append((addresses, num_bytes // share.sizes))
    pieces = _kernel_arguments(share, exponents, all_memory[own_rank, 2, :, 0], addends)
    for first, last in share.blocks:
        for rank, memory, buffer in reads:
            assert exposed is not None
            exposed.copy(rank, memory[first:last], np.array([[buffer.ctypes.data, memory[first:last, 1].sum()]]))
        loops.mean(pieces[first:last], weight)


def _kernel_arguments(
    share: Share, exponents: Sequence[int] | None, outputs: np.ndarray, addends: Sequence[tuple[np.ndarray, np.ndarray]]
) -> np.ndarray:
    """One row for each piece, as `loops.mean` takes them."""
    pieces = np.zeros((len(share.sizes), 4 + 2 * len(addends)), np.int64)
    pieces[:, 0] = share.sizes
    if exponents is not None:
        scales = [(in_torch.magic(exponent), in_torch.resolution(exponent)) for exponent in exponents]
        pieces[:, 1:3] = np.array(scales).reshape(-1, 2).view(np.int64)[share.parameters]
    pieces[:, 3] = outputs
    for number, (addresses, widths) in enumerate(addends):
        pieces[:, 4 + 2 * number] = addresses
        pieces[:, 5 + 2 * number] = widths
    return pieces


def _copy_other_shares(
    shares: Sequence[Share], exposed: ExposedTensors, tables_of_means: np.ndarray, own_rank: int
) -> None:
    for rank, share in enumerate(shares):
        if rank == own_rank:
            continue
        sources, targets = share.memory_in(tables_of_means.take([rank, own_rank], 0))
        for first in range(0, len(targets), PIECES_MAX):
            exposed.copy(rank, sources[first : first + PIECES_MAX], targets[first : first + PIECES_MAX])
