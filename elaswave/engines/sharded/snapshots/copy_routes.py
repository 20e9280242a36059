"""Chooses the workers that keep copies of each worker's shard."""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from elaswave.engines.sharded.grid import Grid
from elaswave.state.zero import snapshot_ring


def holders(domains: Sequence[str], copies: int, grid: Grid) -> list[tuple[int, ...]]:
    """Return for each rank the peer ranks that keep backup copies of its shard.

    Replicas count as copies, too. `domains`: the failure domain of each worker. A model-parallel group may fail or
    leave as a whole, so copies go to other groups, and stay within the group only if there are too few others.
    """
    shard_of_group = (
        [grid.coordinates(rank)[1] for rank in range(0, grid.size, grid.mp_size)] if grid.replicas > 1 else None
    )
    holder_groups = snapshot_ring.holders(domains[:: grid.mp_size], max(0, copies + 1 - grid.replicas), shard_of_group)
    num_copies_within_group = max(0, copies + 1 - len(holder_groups))
    holders_by_rank = list[tuple[int, ...]]()
    for first_rank, other_groups in zip(range(0, grid.size, grid.mp_size), holder_groups, strict=True):
        for mp_rank, holder_mp_ranks in enumerate(
            snapshot_ring.holders(domains[first_rank : first_rank + grid.mp_size], num_copies_within_group)
        ):
            holders_by_rank.append(
                (
                    *(group * grid.mp_size + mp_rank for group in other_groups),
                    *(first_rank + other for other in holder_mp_ranks),
                )
            )
    return holders_by_rank


class CopyRoute(NamedTuple):
    """The ranks of a worker, and of one that keeps a copy of its shard."""

    owner: int
    holder: int


@lru_cache(maxsize=4)
def copy_routes(domains: tuple[str, ...], copies: int, grid: Grid) -> tuple[CopyRoute, ...]:
    """Return an (owner, holder) pair of ranks for every backup copy of a shard; see `holders`.

    No worker gets a shard that it has already, such as that of a replica.
    """
    held_shards = {(rank, grid.shard_id_of(rank)) for rank in range(grid.size)}
    routes = list[CopyRoute]()
    for owner, holder_ranks in enumerate(holders(domains, copies, grid)):
        for holder in holder_ranks:
            if (holder, grid.shard_id_of(owner)) not in held_shards:
                held_shards.add((holder, grid.shard_id_of(owner)))
                routes.append(CopyRoute(owner, holder))
    return tuple(routes)
