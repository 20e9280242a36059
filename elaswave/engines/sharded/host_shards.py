"""Flat shards on the host: their memory, which serves step after step, and their way to the neighbours."""

import mmap
import threading
from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import torch

from elaswave.base.device import HUGE_PAGE_BYTES, touch_pages
from elaswave.engines.sharded.shards import ShardVersion
from elaswave.links.group import Group


class ShardMemory:
    """Gives the memory of shards that nobody uses any more to new ones: new pages take many times as long as a copy."""

    def __init__(self) -> None:
        self._mappings = list[mmap.mmap]()
        self._preparation: threading.Thread | None = None

    def prepare(self, sizes: Sequence[int]) -> None:
        """Get the pages for shards of these sizes in the background."""
        shards = [*map(self.empty, sizes)]

        def touch_all() -> None:
            while shards:
                touch_pages(shards.pop())

        self._preparation = threading.Thread(target=touch_all, name="elaswave-pages")
        self._preparation.start()

    def empty(self, num_bytes: int) -> torch.Tensor:
        if self._preparation is not None:
            self._preparation.join()
        if num_bytes < HUGE_PAGE_BYTES:
            return torch.empty(num_bytes, dtype=torch.uint8)
        mapping = self._unused(-(-num_bytes // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES)
        return torch.from_numpy(np.frombuffer(mapping, np.uint8, num_bytes))  # unlike torch, numpy holds the export

    def _unused(self, num_bytes: int) -> mmap.mmap:
        for mapping in self._mappings:
            with suppress(BufferError):  # a tensor is on it, perhaps in a checkpoint's writer or a pending message
                mapping.resize(num_bytes)
                return mapping
        mapping = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        with suppress(OSError):  # the kernel lacks transparent huge pages
            mapping.madvise(mmap.MADV_HUGEPAGE)
        self._mappings.append(mapping)
        return mapping

    def release(self) -> None:
        """Leave the memory to those who have its shards."""
        self._mappings = []


def copy_to_neighbours(
    group: Group, own_shard: torch.Tensor, snapshot: ShardVersion, memory: ShardMemory
) -> dict[int, torch.Tensor]:
    """Exchange copies of shards on the host; returns all that this worker has."""
    grid = snapshot.grid
    routes = snapshot.routes
    owners = [owner for owner, holder in routes if holder == group.rank]
    copies = {owner: memory.empty(snapshot.layout.size(grid.part_of(owner))) for owner in owners}
    shards = {grid.part_of(owner): shard for owner, shard in ({group.rank: own_shard} | copies).items()}
    with group.exposing([own_shard]) as exposed:
        if exposed is not None:
            for owner, copy in copies.items():
                ((address, _),) = exposed.tables[owner]
                exposed.copy(owner, [(address, copy.data_ptr(), len(copy))])
            return shards
    group.shift([(holder, own_shard) for owner, holder in routes if owner == group.rank], [*copies.items()])
    return shards
