"""The audit of a reduction of fixed-point sums, with any engine.

Digests are linear, so those of all workers' parts of a share add up to that of its total. Both may be given block by
block, so an audit needs no copy of the sums.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch

from elaswave.base.device_copies import Read, fetch_all
from elaswave.base.ranges import Range
from elaswave.state.numerics.digests import Digests

TOTAL = "total"


class SumDigests(NamedTuple):
    parts: list[int]  # of what this worker has added to the share of each worker
    total: int  # of its own share, which it has summed


class SumAudit:
    """One worker's digests of one reduction.

    Tensors are flat, on any device, and have the elements of `ranges` one after another: positions that all workers
    count alike. Sums are int64, as narrower ones would carry into their neighbours.
    """

    def __init__(self, num_workers: int, read: Read = fetch_all) -> None:
        self._num_workers = num_workers
        self._digests = Digests(read)

    def add_part(self, receiver: int, ranges: Sequence[Range], addends: torch.Tensor) -> None:
        """Digest what this worker contributes to the share that rank `receiver` sums."""
        self._digests.add(receiver, ranges, {"": addends})

    def add_total(self, ranges: Sequence[Range], sums: torch.Tensor) -> None:
        """Digest the sums that this worker has got for its own share."""
        self._digests.add(TOTAL, ranges, {"": sums})

    def digests(self) -> SumDigests:
        """Return the digests of the parts and of the total. This waits for a device once."""
        results = self._digests.results()
        return SumDigests([results.get(receiver, 0) for receiver in range(self._num_workers)], results.get(TOTAL, 0))
