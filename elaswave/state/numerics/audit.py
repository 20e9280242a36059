"""The audit of a reduction of fixed-point sums, with any engine.

Digests are linear, so those of all workers' parts of a share add up to that of its total. Both may be given block by
block, so an audit needs no copy of the sums.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch

from elaswave.base.device_copies import Read, fetch_all
from elaswave.base.ranges import Range
from elaswave.communicator.spans import blocks
from elaswave.state.numerics.digests import Digests

TOTAL = "total"
BLOCK = 1 << 22  # int32 sums that are widened at a time


class SumDigests(NamedTuple):
    parts: list[int]  # of what this worker has added to the share of each worker
    total: int  # of its own share, which it has summed


class SumAudit:
    """One worker's digests of one reduction.

    Tensors are flat, on any device, and have the elements of `ranges` one after another: positions that all workers
    count alike. Sums are int64 or int32.
    """

    def __init__(self, num_workers: int, read: Read = fetch_all) -> None:
        self._num_workers = num_workers
        self._digests = Digests(read)

    def add_part(self, receiver: int, ranges: Sequence[Range], addends: torch.Tensor) -> None:
        """Digest what this worker contributes to the share that rank `receiver` sums."""
        self._add(receiver, ranges, addends)

    def add_total(self, ranges: Sequence[Range], sums: torch.Tensor) -> None:
        """Digest the sums that this worker has got for its own share."""
        self._add(TOTAL, ranges, sums)

    def _add(self, key: int | str, ranges: Sequence[Range], sums: torch.Tensor) -> None:
        """Digest some sums. Each int32 becomes the upper half of a word, so that no carry reaches a neighbour."""
        if sums.dtype is torch.int64:
            self._digests.add(key, ranges, {"": sums})
            return
        for (block,), part in zip(blocks([ranges], BLOCK), sums.split(BLOCK), strict=False):  # no block if empty
            self._digests.add(key, [(start, stop) for start, stop in block], {"": part.long().bitwise_left_shift_(32)})

    def digests(self) -> SumDigests:
        """Return the digests of the parts and of the total. This waits for a device once."""
        results = self._digests.results()
        return SumDigests([results.get(receiver, 0) for receiver in range(self._num_workers)], results.get(TOTAL, 0))
