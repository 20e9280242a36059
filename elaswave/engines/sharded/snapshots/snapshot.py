"""The sharded state after a step as one worker holds it: its own shard, and copies of other workers' shards."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import torch

from elaswave.base.device_copies import Read, fetch_all
from elaswave.base.ranges import Ranges
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.snapshots.copy_routes import CopyRoute
from elaswave.engines.sharded.snapshots.flat_shards import ShardBytes
from elaswave.engines.sharded.snapshots.frozen_weights import FrozenShard
from elaswave.engines.sharded.snapshots.resharding import layout
from elaswave.state.numerics.digests import Digests, Piece, combine
from elaswave.state.placeholders import ShardedTensorInfo
from elaswave.state.zero import snapshot_ring
from elaswave.state.zero.interleaved_layout import Layout


@lru_cache(maxsize=4)
def word_ranges(tensor_infos: tuple[ShardedTensorInfo, ...], grid: Grid, shard_id: int) -> tuple[torch.dtype, Ranges]:
    """Return the widest integer dtype that no shard boundary divides, and a shard's ranges in such words.

    Words are digested faster than bytes.
    """
    word_bytes = math.gcd(torch.int32.itemsize, *(tensor_info.dtype.itemsize for tensor_info in tensor_infos))
    ranges = tuple(
        (start // word_bytes, stop // word_bytes) for start, stop in layout(tensor_infos, grid).ranges(shard_id)
    )
    return {1: torch.uint8, 2: torch.int16, 4: torch.int32}[word_bytes], ranges


@lru_cache(maxsize=4)
def _digested_pieces(word_dtype: torch.dtype, ranges: Ranges) -> tuple[Piece, ...]:
    """Describe the ranges of a flat shard, in units of the dtype `word_dtype`, for `Digests.add_pieces`."""
    return tuple(Piece("", "", word_dtype, start, stop - start) for start, stop in ranges)


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A snapshot: the state after a step, as one worker holds it.

    Attributes:
        step: the last step that the state contains.
        layout_epoch: the number of the sharding, which grows whenever the workers change.
        grid: the grid of the workers that share the state.
        own_shard_id: the id of this worker's shard.
        common_state: the state with placeholders, which `tensor_infos` describe.
        shards: by id, this worker's shard and copies of others, on the host.
        frozen: by number, this worker's shards of the parameters that are in their files instead.
        routes: the owner and holder of every copy, for all workers.
        weights_digest: the digest of all weights; 0 if workers have not compared them after this step.
        digests: the digests of the `shards`, as their owners have told them; empty for the state that the scripts have
            made.
        full_digest: the digest of the whole state; see `full_digest_of`.
        lacks_copies: peers have no copies of this snapshot; the previous layout's stand in for them until the next
            commit.
    """

    step: int
    layout_epoch: int
    # See `CheckpointPart`. It is fixed with the snapshot, as workers may be in different views when they save.
    writers: str = ""
    grid: Grid
    own_shard_id: int
    common_state: Any
    tensor_infos: tuple[ShardedTensorInfo, ...]
    shards: Mapping[int, torch.Tensor]
    frozen: Mapping[int, FrozenShard]
    routes: tuple[CopyRoute, ...] = ()
    weights_digest: int = 0
    digests: Mapping[int, int] = field(default_factory=dict)
    full_digest: int | None = None
    lacks_copies: bool = False

    def start_digest(self, shard_id: int, pieces: Sequence[torch.Tensor], read: Read = fetch_all) -> Digests:
        """Start to digest one shard, given flat or as `local_shard_bytes`.

        The digests of all shards have the same sum, however the state is sharded.
        """
        word_dtype, ranges = word_ranges(self.tensor_infos, self.grid, shard_id)
        digests = Digests(read)
        if len(pieces) == len(ranges):
            digests.add_pieces(
                _digested_pieces(word_dtype, ranges), pieces.local_shards if isinstance(pieces, ShardBytes) else pieces
            )
        elif ranges:
            digests.add("", ranges, {"": pieces[0].view(word_dtype)})
        return digests

    @property
    def layout(self) -> Layout:
        return layout(self.tensor_infos, self.grid)

    @property
    def key(self) -> tuple[int, int]:
        """The step and the layout's number, which together identify this snapshot among the workers."""
        return self.step, self.layout_epoch

    @property
    def summary(self) -> list[int]:
        """This snapshot as told to other workers: its `key`, the number of shards, the own shard's id, all held ids."""
        return [*self.key, self.layout.num_shards, self.own_shard_id, *self.shards]


def full_digest_of(digests: Sequence[int], grid: Grid) -> int | None:
    """Return the digest of the whole state, from the digests of all workers' shards.

    Return None if replicas differ, as their last digits may with fast numerics.
    """
    replica_digests = {
        combine(digests[first : first + grid.replica_size]) for first in range(0, len(digests), grid.replica_size)
    }
    return replica_digests.pop() if len(replica_digests) == 1 else None


def newest(
    worker_ids: Sequence[str], reports: Sequence[Mapping[str, Any]]
) -> snapshot_ring.RestorePlan | snapshot_ring.LostState:
    """Choose the newest state of which the workers have all shards, and whose copies were complete on all.

    `reports`: a report of each worker. `has` lists the states that it holds, and `complete_keys` the keys of the states
    that it knows to be complete.
    """
    complete_keys = {tuple(key) for report in reports for key in report["agreed"]}
    return snapshot_ring.choose(
        {
            worker: [
                snapshot_ring.ShardOffer(
                    layout_epoch=layout_epoch,
                    num_shards=num_shards,
                    shard=shard,
                    version=step,
                    owner=shard == own_shard_id,
                )
                for step, layout_epoch, num_shards, own_shard_id, *shards in report["has"]
                if (step, layout_epoch) in complete_keys
                for shard in shards
            ]
            for worker, report in zip(worker_ids, reports, strict=True)
        }
    )
