"""Gathers a sharded tensor for a file: the shards travel only to the main worker's host, in the file's dtype."""

import math
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch.distributed import distributed_c10d
from torch.distributed.tensor import DTensor, Replicate, Shard

from elaswave.communicator import tree
from elaswave.communicator.group import Group
from elaswave.engines.sharded.gathered_parameters import is_gathered

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


def gather_to_main(engine: ShardedEngine, tensor: DTensor, dtype: torch.dtype) -> torch.Tensor | None:
    """Return the unsharded tensor on the main worker. All workers call this; the others may get None."""
    if is_gathered(tensor):
        return tensor.detach()
    shards = tensor.detach()
    assert isinstance(shards, DTensor)

    def attempt() -> torch.Tensor | None:
        if not engine.can_communicate or shards.device_mesh.size() != len(engine.loop.workers.ids):
            return shards.full_tensor()
        unsharded = torch.zeros(shards.shape, dtype=dtype) if engine.loop.workers.is_first else None
        engine.collectives.communicate(partial(_send_rows, engine.loop.workers.group, shards, dtype, unsharded))
        return unsharded

    return engine.unsharded_tensors.gather(attempt) if _is_sharded_by_fsdp_only(shards) else shards.full_tensor()


def _is_sharded_by_fsdp_only(tensor: DTensor) -> bool:
    """Return whether a tensor is sharded as by FSDP2 alone, also with replicas, and not by tensor parallelism."""
    ranks = tensor.device_mesh.mesh.flatten().tolist()
    is_by_rows = tuple(tensor.placements) in ((Shard(0),), (Replicate(), Shard(0)))
    return (
        is_by_rows and ranks == [*range(distributed_c10d.get_world_size())] and type(tensor.to_local()) is torch.Tensor
    )


def _send_rows(group: Group, tensor: DTensor, dtype: torch.dtype, unsharded: torch.Tensor | None) -> None:
    """Send the local shards of the first replica's members to the first of them, which fills `unsharded`.

    They travel along a tree, in which a subtree has consecutive rows.
    """
    num_shards = tensor.device_mesh.shape[-1]
    own_shard = tensor.to_local()
    if group.rank >= num_shards or not own_shard.numel():
        return
    position = tree.position_of(group.rank, num_shards)
    shard_rows = math.ceil(len(tensor) / num_shards)

    def row_of(rank: int) -> int:
        """Return the row at which a rank's shard begins, counted from the first row of this member's."""
        return min(rank * shard_rows, len(tensor)) - group.rank * shard_rows

    (on_host,) = group.communicator.read([own_shard.to(dtype).contiguous()])
    end = max((ranks.stop for ranks in position.subtrees), default=group.rank + 1)
    rows = on_host.new_empty(row_of(end), *tensor.shape[1:]) if unsharded is None else unsharded
    rows[: len(on_host)] = on_host
    group.shift([], [(ranks.start, rows[row_of(ranks.start) : row_of(ranks.stop)]) for ranks in position.subtrees])
    if position.parent is not None:
        group.shift([(position.parent, rows)], [])
