"""Computes which bytes of a state each shard has, and how they move when the state is resharded (pure).

torch cuts every tensor into chunks of rows. So a worker finds its own part of a plan by arithmetic, and never looks at
the shards of all.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from operator import attrgetter
from typing import Any

from elaswave.base.ranges import Range, Ranges
from elaswave.config import ZeroLayout
from elaswave.engines.sharded.fsdp.dtensors import rows_of
from elaswave.engines.sharded.grid import Grid
from elaswave.state.placeholders import ShardedLeaf
from elaswave.state.zero.interleaved_layout import Layout, Transfer


def unit_sizes(leaves: Sequence[ShardedLeaf]) -> tuple[int, ...]:
    """Return the bytes that each model-parallel partner has of each tensor."""
    return tuple(leaf.num_bytes for leaf in leaves for _ in range(leaf.partners))


class ShardRanges(Sequence[Ranges]):
    """The ranges of bytes of each part, which are computed when they are first needed."""

    def __init__(self, leaves: Sequence[ShardedLeaf], grid: Grid) -> None:
        self._grid = grid
        self.unit_sizes = unit_sizes(leaves)
        self._offsets = [*accumulate((leaf.num_bytes * leaf.partners for leaf in leaves), initial=0)]
        self._matrices = [(leaf.partner_shape[0], leaf.row_bytes, leaf.partners) for leaf in leaves]
        self._known = dict[int, Ranges]()  # the cache of `__getitem__`

    def __len__(self) -> int:
        return self._grid.num_parts

    def __getitem__(self, index: Any) -> Any:
        part = range(len(self))[index]  # checks the index, and resolves a negative one
        if part not in self._known:
            self._known[part] = tuple(span for _, span in self.overlaps(part, self._grid.shards))
        return self._known[part]

    def overlaps(self, part: int, num_shards: int) -> Iterator[tuple[int, Range]]:
        """Yield the byte ranges of one worker's `part` of the state, split for a resharding into `num_shards` shards.

        They ascend, and each comes with the number of the part that has it in that other sharding.
        """
        grid = self._grid
        for (num_rows, row_bytes, partners), first in zip(self._matrices, self._offsets, strict=False):
            index, partner = divmod(part, partners)
            rows = rows_of(num_rows, grid.num_parts // partners, index)
            if not (rows and row_bytes):
                continue
            offset = first + partner * num_rows * row_bytes
            width = len(rows_of(num_rows, num_shards * grid.partners // partners, 0))
            for other in range(rows[0] // width, rows[-1] // width + 1):
                start = max(rows.start, other * width)
                stop = min(rows.stop, (other + 1) * width)
                yield other * partners + partner, (offset + start * row_bytes, offset + stop * row_bytes)


@lru_cache(maxsize=4)
def layout(leaves: tuple[ShardedLeaf, ...], grid: Grid) -> Layout:
    """Return which bytes of a state each worker's flat shard has; `leaves` describe the state's sharded tensors."""
    shards = ShardRanges(leaves, grid)
    return Layout(
        unit_sizes=shards.unit_sizes,
        num_shards=grid.num_parts,
        kind=ZeroLayout.CONTIGUOUS,
        chunk=1,
        buckets=((tuple(range(len(shards.unit_sizes))), tuple(range(grid.num_parts))),),
        shards=shards,
    )


def divided_anew(stored: ShardedLeaf, parameters: Sequence[ShardedLeaf]) -> ShardedLeaf | None:
    """Return the description of a `stored` tensor as this model's parallelism divides it, to resume a checkpoint.

    `parameters` describe the model's. Return None if the stored bytes would have to be reordered; they needn't where
    model-parallel partners divide the first dimension, as those of experts do.
    """
    alike = {leaf._replace(dtype=stored.dtype) for leaf in parameters if leaf.shape == stored.shape}
    if any(leaf.partners == stored.partners for leaf in alike or parameters):
        return stored
    is_in_order = all(leaf.partners == 1 or leaf.divided_dim == 0 for leaf in (stored, *alike))
    return alike.pop() if is_in_order and len(alike) == 1 else None


def grid_of_parts(num_parts: int, partners: int) -> Grid:
    """Return a grid of `num_parts` workers without replicas, in model-parallel groups of `partners`."""
    return Grid(1, num_parts // partners, partners)


def transfers_of(
    worker_id: str,
    leaves: Sequence[ShardedLeaf],
    holders: Sequence[Sequence[str]],
    grid: Grid,
    receivers: Mapping[int, str],
) -> list[Transfer]:
    """Return the ranges of bytes that one worker keeps, receives and sends in a resharding, in ascending order.

    Args:
        holders: for each part of the old sharding, the ids of the workers that have it; they take turns.
        grid: the grid of the new sharding.
        receivers: by rank, the ids of the workers that lack their new shard.
    """
    old_grid = grid_of_parts(len(holders), grid.partners)

    def source_of(old_part: int, rank: int) -> str:
        """Return the worker from which `rank` gets an old part: itself if it has that, else one of the holders."""
        its_holders = holders[old_part]
        replica, shard, _ = grid.coordinates(rank)
        return receivers[rank] if receivers[rank] in its_holders else its_holders[(replica + shard) % len(its_holders)]

    @lru_cache
    def served(old_part: int, new_part: int) -> list[str]:
        """Return the other workers to which this one sends what an old part has of a new part."""
        ranks = [rank for rank in range(new_part, grid.size, grid.num_parts) if rank in receivers]
        return [receivers[rank] for rank in ranks if source_of(old_part, rank) == worker_id != receivers[rank]]

    incoming = [
        Transfer(source=source_of(old_part, rank), destination=worker_id, shard=old_part, start=start, stop=stop)
        for rank in receivers
        if receivers[rank] == worker_id
        for old_part, (start, stop) in ShardRanges(leaves, grid).overlaps(grid.part_of(rank), old_grid.shards)
    ]
    old_shards = ShardRanges(leaves, old_grid)
    outgoing = [
        Transfer(source=worker_id, destination=receiver, shard=old_part, start=start, stop=stop)
        for old_part, its_holders in enumerate(holders)
        if worker_id in its_holders
        for new_part, (start, stop) in old_shards.overlaps(old_part, grid.shards)
        for receiver in served(old_part, new_part)
    ]
    return sorted([*incoming, *outgoing], key=attrgetter("start"))
