"""Chooses the workers that keep copies of each worker's shard."""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from elaswave.engines.sharded.grid import Grid
from elaswave.state.zero import snapshot_ring


def holders(domains: Sequence[str], copies: int, grid: Grid) -> list[tuple[int, ...]]:
    """Return for each worker the ranks that keep copies of its shard.

    Replicas count as copies, too. `domains`: the failure domain of each worker. A model-parallel group may fail or
    leave as a whole, so copies go to other groups, and stay within the group only if there are too few others.
    """
    shard_numbers = (
        [grid.coordinates(rank)[1] for rank in range(0, grid.size, grid.partners)] if grid.replicas > 1 else None
    )
    holder_groups = snapshot_ring.holders(domains[:: grid.partners], max(0, copies + 1 - grid.replicas), shard_numbers)
    num_within = max(0, copies + 1 - len(holder_groups))
    chosen = list[tuple[int, ...]]()
    for first, others in zip(range(0, grid.size, grid.partners), holder_groups, strict=True):
        for place, places in enumerate(snapshot_ring.holders(domains[first : first + grid.partners], num_within)):
            chosen.append((*(group * grid.partners + place for group in others), *(first + other for other in places)))
    return chosen


class CopyRoute(NamedTuple):
    """The ranks of a worker, and of one that keeps a copy of its shard."""

    owner: int
    holder: int


@lru_cache(maxsize=4)
def copy_routes(domains: tuple[str, ...], copies: int, grid: Grid) -> tuple[CopyRoute, ...]:
    """Return the owner and the holder of every copy, see `holders`.

    No worker gets a shard that it has already, such as that of a replica.
    """
    present = {(rank, grid.part_of(rank)) for rank in range(grid.size)}
    routes = list[CopyRoute]()
    for owner, its_holders in enumerate(holders(domains, copies, grid)):
        for holder in its_holders:
            if (holder, grid.part_of(owner)) not in present:
                present.add((holder, grid.part_of(owner)))
                routes.append(CopyRoute(owner, holder))
    return tuple(routes)
