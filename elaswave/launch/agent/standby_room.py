"""Whether a node's memory has room for a standby (pure).

A standby is expected to grow as large as the largest worker, and must leave a reserve in the machine and in each
control group. Before the workers have trained, nobody knows their size: until then the reserve is large.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from elaswave.base.formatting import size
from elaswave.base.host_memory import MemoryPool

RESERVE_SHARE = 0.05
RESERVE_MIN_BYTES = 192 << 20
EARLY_RESERVE_SHARE = 0.25
EARLY_RESERVE_MIN_BYTES = 2 << 30
GROWTH_BYTES_PER_S = 16 << 30  # that all processes of a node together may allocate
CHECK_MIN_S = 0.01
CHECK_MAX_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryHeadroom:
    """The free memory and the reserve of the memory pool that has the least to spare."""

    pool: MemoryPool
    reserve_bytes: int

    @property
    def spare_bytes(self) -> int:
        """The free bytes beyond the reserve; negative if standbys must end."""
        return self.pool.free_bytes - self.reserve_bytes

    @property
    def next_check_s(self) -> float:
        """The seconds until the next check, few enough that the reserve isn't used up unseen."""
        return min(max(self.spare_bytes / GROWTH_BYTES_PER_S, CHECK_MIN_S), CHECK_MAX_S)

    def describe(self) -> str:
        return f"{self.pool.name} has {size(self.pool.free_bytes)} of {size(self.pool.limit_bytes)} free"


def room_in(pools: Sequence[MemoryPool], *, are_workers_measured: bool) -> MemoryHeadroom:
    """Return the free memory and the reserve of the pool (machine or control group) that has the least to spare.

    The reserve, which standbys must leave free, is larger until the workers' size is measured.
    """
    share = RESERVE_SHARE if are_workers_measured else EARLY_RESERVE_SHARE
    least_bytes = RESERVE_MIN_BYTES if are_workers_measured else EARLY_RESERVE_MIN_BYTES
    rooms = (MemoryHeadroom(pool=pool, reserve_bytes=max(least_bytes, int(share * pool.limit_bytes))) for pool in pools)
    return min(rooms, key=lambda room: room.spare_bytes)


def bytes_needed(worker_bytes: int, growing_bytes: Sequence[int]) -> int:
    """Return the bytes that one more standby needs, plus those by which other processes will still grow.

    `growing_bytes` has the sizes of the other standbys, and of workers that have not trained.
    """
    return worker_bytes + sum(max(0, worker_bytes - present_bytes) for present_bytes in growing_bytes)
