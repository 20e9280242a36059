"""The state after a step, cut by rows: as one worker holds it, with copies of the shards of others.

In a state, which is a nested value, a mark takes the place of each sharded tensor, see `split_state`; every worker
has the rest. Its rows are one flat shard of bytes, so `zero` plans and carries out their moves. Of each
tensor, the rows of the first tensor-parallel partner are followed by those of the others.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch.distributed.tensor import DTensor

from elaswave.config import ZeroLayout
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.torch_fsdp import leaf_of, rows_of
from elaswave.links.group import Group
from elaswave.state import states
from elaswave.state.states import Leaf
from elaswave.state.zero import ring
from elaswave.state.zero.layout import Layout

TAG = 0x5A07


def split_state(state: Any, partners: int) -> tuple[Any, list[DTensor], tuple[Leaf, ...]]:
    """A copy of a state with a mark in place of each sharded tensor, and these tensors in order."""
    tensors = list[DTensor]()
    leaves = list[Leaf]()

    def of(tensor: torch.Tensor) -> Any:
        if not isinstance(tensor, DTensor):
            return tensor.clone()
        tensors.append(tensor)
        leaves.append(leaf_of(tensor, partners))
        return leaves[-1].mark(len(leaves) - 1)

    return states.copy_state(state, of), tensors, tuple(leaves)


@lru_cache(maxsize=4)
def layout(leaves: tuple[Leaf, ...], grid: Grid) -> Layout:
    """Which part of the state has which bytes, as torch cuts each tensor by rows."""
    sizes = [leaf.size for leaf in leaves for _ in range(grid.partners)]
    offsets = [*accumulate(sizes, initial=0)]
    shards = []
    for part in range(grid.num_parts):
        _, index, partner = grid.place(part)
        ranges = []
        for leaf, at in zip(leaves, offsets[partner :: grid.partners], strict=False):
            rows = rows_of(leaf.part[0], grid.shards, index)
            ranges.append((at + rows.start * leaf.row_bytes, at + rows.stop * leaf.row_bytes))
        shards.append(tuple((start, stop) for start, stop in ranges if start < stop))
    return Layout(
        unit_sizes=tuple(sizes),
        num_shards=grid.num_parts,
        kind=ZeroLayout.CONTIGUOUS,
        chunk=1,
        buckets=((tuple(range(len(sizes))), tuple(range(grid.num_parts))),),
        shards=tuple(shards),
    )


def packed(tensors: Sequence[DTensor]) -> torch.Tensor:
    """This worker's rows as one flat shard on the host."""
    pieces = [
        tensor._local_tensor.detach().reshape(-1).view(torch.uint8)
        for tensor in tensors
        if tensor._local_tensor.numel()
    ]
    shard = torch.empty(sum(map(len, pieces)), dtype=torch.uint8)
    if pieces:
        torch._foreach_copy_(list(shard.split([*map(len, pieces)])), pieces)
    return shard


def unpacked(shard: torch.Tensor, leaves: Sequence[Leaf], grid: Grid, rank: int) -> list[torch.Tensor]:
    """The rows of each tensor in a flat shard, in memory of their own."""
    index = grid.place(rank)[1]
    sizes = [(len(rows_of(leaf.part[0], grid.shards, index)), *leaf.part[1:]) for leaf in leaves]
    pieces = shard.split([math.prod(size) * leaf.dtype.itemsize for size, leaf in zip(sizes, leaves, strict=True)])
    return [piece.clone().view(leaf.dtype).view(size) for piece, size, leaf in zip(pieces, sizes, leaves, strict=True)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The state after a step, as one worker holds it.

    Attributes:
        step: the last that it contains.
        cut: number of the layout, which grows whenever the members change.
        layout: of the shards.
        own_part: number of this worker's shard.
        unsharded: the state with marks.
        shards: by number, this worker's shard and copies of others.
    """

    step: int
    cut: int
    layout: Layout
    own_part: int
    unsharded: Any
    shards: Mapping[int, torch.Tensor]

    @property
    def key(self) -> tuple[int, int]:
        return self.step, self.cut

    @property
    def row(self) -> list[int]:
        """What other members need to know of it; see `newest`."""
        return [*self.key, self.layout.num_shards, self.own_part, *self.shards]


def newest(worker_ids: Sequence[str], rows: Sequence[Mapping[str, Any]]) -> ring.RestorePlan | ring.LostState:
    """The newest state of which the members have all shards, and whose copies were complete on all.

    `rows`: by member, in `has` the states that it holds, in `agreed` the key of the one that it knows to be complete.
    """
    agreed = {tuple(report["agreed"]) for report in rows if report["agreed"]}
    return ring.choose(
        {
            worker: [
                ring.ShardOffer(layout_epoch=cut, num_shards=size, shard=shard, version=step, owner=shard == own_part)
                for step, cut, size, own_part, *shards in report["has"]
                if (step, cut) in agreed
                for shard in shards
            ]
            for worker, report in zip(worker_ids, rows, strict=True)
        }
    )


def holders(domains: Sequence[str], copies: int, grid: Grid) -> list[tuple[int, ...]]:
    """Who keeps copies of each worker's shard: partners, who are lost together, count as one; replicas are copies, too.

    `domains`: of each worker.
    """
    shard_numbers = [grid.place(rank)[1] for rank in range(0, grid.size, grid.partners)] if grid.replicas > 1 else None
    units = ring.holders(domains[:: grid.partners], max(0, copies + 1 - grid.replicas), shard_numbers)
    return [
        tuple(unit * grid.partners + rank % grid.partners for unit in units[rank // grid.partners])
        for rank in range(grid.size)
    ]


def copy_to_neighbours(
    group: Group, own_shard: torch.Tensor, layout: Layout, grid: Grid, holders: Sequence[Sequence[int]]
) -> dict[int, torch.Tensor]:
    """Exchange copies of shards; returns all that this worker has. `holders`: per worker, who keeps copies."""
    shards = {grid.part(group.rank): own_shard}
    wanted = [owner for owner, others in enumerate(holders) if group.rank in others]
    rooms = {owner: torch.empty(layout.size(grid.part(owner)), dtype=torch.uint8) for owner in wanted}
    with group.exposing([own_shard]) as shown:
        if shown is not None:
            for owner, room in rooms.items():
                if len(room):
                    address = int(shown.tables[owner][0][0])
                    shown.copy(owner, np.array([[address, len(room)]]), np.array([[room.data_ptr(), len(room)]]))
            return shards | {grid.part(owner): room for owner, room in rooms.items()}
    handles = [group.isend(own_shard, holder, TAG) for holder in holders[group.rank]]
    group.wait([*handles, *(group.irecv(room, owner, TAG) for owner, room in rooms.items())])
    return shards | {grid.part(owner): room for owner, room in rooms.items()}
