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
from elaswave.engines.sharded.fsdp.dtensors import shard_rows
from elaswave.engines.sharded.grid import Grid
from elaswave.state.placeholders import ShardedTensorInfo
from elaswave.state.zero.interleaved_layout import Layout, Transfer


def unit_sizes(tensor_infos: Sequence[ShardedTensorInfo]) -> tuple[int, ...]:
    """Return the bytes that each model-parallel rank has of each tensor."""
    return tuple(tensor_info.num_bytes for tensor_info in tensor_infos for _ in range(tensor_info.mp_size))


class ShardRanges(Sequence[Ranges]):
    """The byte ranges that each flat shard has of the full state, by shard id; computed when first needed."""

    def __init__(self, tensor_infos: Sequence[ShardedTensorInfo], grid: Grid) -> None:
        """Compute where each tensor begins in the full state, which has the bytes of all tensors in order."""
        self._grid = grid
        self.unit_sizes = unit_sizes(tensor_infos)
        self._offsets = [
            *accumulate((tensor_info.num_bytes * tensor_info.mp_size for tensor_info in tensor_infos), initial=0)
        ]
        self._row_layouts = [
            (tensor_info.mp_local_shape[0], tensor_info.row_bytes, tensor_info.mp_size) for tensor_info in tensor_infos
        ]
        self._ranges_by_shard = dict[int, Ranges]()  # the cache of `__getitem__`

    def __len__(self) -> int:
        return self._grid.replica_size

    def __getitem__(self, index: Any) -> Any:
        """Return the byte ranges that the flat shard with this id has of the full state; cached."""
        shard_id = range(len(self))[index]  # checks the index, and resolves a negative one
        if shard_id not in self._ranges_by_shard:
            self._ranges_by_shard[shard_id] = tuple(span for _, span in self.overlaps(shard_id, self._grid.shards))
        return self._ranges_by_shard[shard_id]

    def overlaps(self, shard_id: int, num_shards: int) -> Iterator[tuple[int, Range]]:
        """Yield (new shard id, byte range) for all bytes of one shard, if the state is resharded into `num_shards`.

        The ranges are positions in the full state, and ascend. Each tensor is chunked along dimension 0, as by FSDP2.
        """
        grid = self._grid
        for (num_rows, row_bytes, mp_size), tensor_offset in zip(self._row_layouts, self._offsets, strict=False):
            index, mp_rank = divmod(shard_id, mp_size)
            rows = shard_rows(num_rows, grid.replica_size // mp_size, index)
            if not (rows and row_bytes):
                continue
            offset = tensor_offset + mp_rank * num_rows * row_bytes
            rows_per_shard = len(shard_rows(num_rows, num_shards * grid.mp_size // mp_size, 0))
            for new_index in range(rows[0] // rows_per_shard, rows[-1] // rows_per_shard + 1):
                start = max(rows.start, new_index * rows_per_shard)
                stop = min(rows.stop, (new_index + 1) * rows_per_shard)
                yield new_index * mp_size + mp_rank, (offset + start * row_bytes, offset + stop * row_bytes)


@lru_cache(maxsize=4)
def layout(tensor_infos: tuple[ShardedTensorInfo, ...], grid: Grid) -> Layout:
    """Return which bytes of a state each worker's flat shard has; `tensor_infos` describe its sharded tensors."""
    shards = ShardRanges(tensor_infos, grid)
    return Layout(
        unit_sizes=shards.unit_sizes,
        num_shards=grid.replica_size,
        kind=ZeroLayout.CONTIGUOUS,
        chunk=1,
        buckets=((tuple(range(len(shards.unit_sizes))), tuple(range(grid.replica_size))),),
        shards=shards,
    )


def adapt_to_model_parallelism(
    stored: ShardedTensorInfo, parameters: Sequence[ShardedTensorInfo]
) -> ShardedTensorInfo | None:
    """Return the info of a checkpoint's tensor for this run's model parallelism, to resume with another degree.

    `parameters` describe the model's tensors. Return None if the stored bytes would have to be reordered. They needn't
    be where model parallelism splits dimension 0, as expert parallelism does.
    """
    same_shape = {
        tensor_info._replace(dtype=stored.dtype) for tensor_info in parameters if tensor_info.shape == stored.shape
    }
    if any(tensor_info.mp_size == stored.mp_size for tensor_info in same_shape or parameters):
        return stored
    is_in_order = all(tensor_info.mp_size == 1 or tensor_info.divided_dim == 0 for tensor_info in (stored, *same_shape))
    return same_shape.pop() if is_in_order and len(same_shape) == 1 else None


def grid_without_replicas(replica_size: int, mp_size: int) -> Grid:
    """Return a grid of `replica_size` workers without replicas, in model-parallel groups of `mp_size`."""
    return Grid(1, replica_size // mp_size, mp_size)


def transfers_of(
    worker_id: str,
    tensor_infos: Sequence[ShardedTensorInfo],
    holders: Sequence[Sequence[str]],
    grid: Grid,
    receivers: Mapping[int, str],
) -> list[Transfer]:
    """Return the ranges of bytes that one worker keeps, receives and sends in a resharding, in ascending order.

    Args:
        holders: for each shard of the old sharding, the ids of the workers that have it; they take turns.
        grid: the grid of the new sharding.
        receivers: by rank, the ids of the workers that lack their new shard.
    """
    old_grid = grid_without_replicas(len(holders), grid.mp_size)

    def source_of(old_shard_id: int, rank: int) -> str:
        """Return the worker from which `rank` gets an old shard: itself if it has that, else one of the holders."""
        shard_holders = holders[old_shard_id]
        replica, shard, _ = grid.coordinates(rank)
        return (
            receivers[rank]
            if receivers[rank] in shard_holders
            else shard_holders[(replica + shard) % len(shard_holders)]
        )

    @lru_cache
    def destinations_of(old_shard_id: int, new_shard_id: int) -> list[str]:
        """Return the other workers to which this one sends the overlap of an old and a new shard."""
        ranks = [rank for rank in range(new_shard_id, grid.size, grid.replica_size) if rank in receivers]
        return [receivers[rank] for rank in ranks if source_of(old_shard_id, rank) == worker_id != receivers[rank]]

    incoming = [
        Transfer(
            source=source_of(old_shard_id, rank), destination=worker_id, shard=old_shard_id, start=start, stop=stop
        )
        for rank in receivers
        if receivers[rank] == worker_id
        for old_shard_id, (start, stop) in ShardRanges(tensor_infos, grid).overlaps(
            grid.shard_id_of(rank), old_grid.shards
        )
    ]
    old_shards = ShardRanges(tensor_infos, old_grid)
    outgoing = [
        Transfer(source=worker_id, destination=receiver, shard=old_shard_id, start=start, stop=stop)
        for old_shard_id, shard_holders in enumerate(holders)
        if worker_id in shard_holders
        for new_shard_id, (start, stop) in old_shards.overlaps(old_shard_id, grid.shards)
        for receiver in destinations_of(old_shard_id, new_shard_id)
    ]
    return sorted([*incoming, *outgoing], key=attrgetter("start"))
