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
from elaswave.state.placeholders import ShardedLeaf
from elaswave.state.zero import snapshot_ring
from elaswave.state.zero.interleaved_layout import Layout


@lru_cache(maxsize=4)
def words_of(leaves: tuple[ShardedLeaf, ...], grid: Grid, part: int) -> tuple[torch.dtype, Ranges]:
    """Return the widest integer dtype that no shard boundary divides, and a shard's ranges in such words.

    Words are digested faster than bytes.
    """
    size = math.gcd(torch.int32.itemsize, *(leaf.dtype.itemsize for leaf in leaves))
    ranges = tuple((start // size, stop // size) for start, stop in layout(leaves, grid).ranges(part))
    return {1: torch.uint8, 2: torch.int16, 4: torch.int32}[size], ranges


@lru_cache(maxsize=4)
def _digested_pieces(word: torch.dtype, ranges: Ranges) -> tuple[Piece, ...]:
    """Describe the ranges of a flat shard, in units of the dtype `word`, for `Digests.add_pieces`."""
    return tuple(Piece("", "", word, start, stop - start) for start, stop in ranges)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardVersion:
    """A snapshot: the state after a step, as one worker holds it.

    Attributes:
        step: the last step that the state contains.
        cut: number of the layout, which grows whenever the members change.
        grid: the grid of the workers that share the state.
        own_part: number of this worker's shard.
        unsharded: the state with marks, which `leaves` describe.
        shards: by number, this worker's shard and copies of others, on the host.
        frozen: by number, this worker's shards of the parameters that are in their files instead.
        routes: the owner and holder of every copy, for all workers.
        weights_digest: the digest of all weights; 0 if workers have not compared them after this step.
        digests: the digests of the `shards`, as their owners have told them; empty for the state that the scripts have
            made.
        whole_digest: the digest of the whole state; see `whole_digest_of`.
        is_interim: this version has no copies; the previous layout's stand in for them until the next commit.
    """

    step: int
    cut: int
    # See `CheckpointPart`. It is fixed with the snapshot, as workers may be in different views when they save.
    writers: str = ""
    grid: Grid
    own_part: int
    unsharded: Any
    leaves: tuple[ShardedLeaf, ...]
    shards: Mapping[int, torch.Tensor]
    frozen: Mapping[int, FrozenShard]
    routes: tuple[CopyRoute, ...] = ()
    weights_digest: int = 0
    digests: Mapping[int, int] = field(default_factory=dict)
    whole_digest: int | None = None
    is_interim: bool = False

    def start_digest(self, part: int, pieces: Sequence[torch.Tensor], read: Read = fetch_all) -> Digests:
        """Start to digest one shard, given flat or as `pieces_of`.

        The digests of all shards have the same sum, however the state is sharded.
        """
        word, ranges = words_of(self.leaves, self.grid, part)
        digests = Digests(read)
        if len(pieces) == len(ranges):
            digests.add_pieces(
                _digested_pieces(word, ranges), pieces.local_shards if isinstance(pieces, ShardBytes) else pieces
            )
        elif ranges:
            digests.add("", ranges, {"": pieces[0].view(word)})
        return digests

    @property
    def layout(self) -> Layout:
        return layout(self.leaves, self.grid)

    @property
    def key(self) -> tuple[int, int]:
        """The step and the layout's number, which together identify this snapshot among the workers."""
        return self.step, self.cut

    @property
    def row(self) -> list[int]:
        """This snapshot as told to other workers: its `key`, the number of shards, the own shard, all held shards."""
        return [*self.key, self.layout.num_shards, self.own_part, *self.shards]


def whole_digest_of(digests: Sequence[int], grid: Grid) -> int | None:
    """Return the digest of the whole state, from the digests of all workers' shards.

    Return None if replicas differ, as their last digits may with fast numerics.
    """
    replica_digests = {
        combine(digests[first : first + grid.num_parts]) for first in range(0, len(digests), grid.num_parts)
    }
    return replica_digests.pop() if len(replica_digests) == 1 else None


def newest(
    worker_ids: Sequence[str], reports: Sequence[Mapping[str, Any]]
) -> snapshot_ring.RestorePlan | snapshot_ring.LostState:
    """Choose the newest state of which the members have all shards, and whose copies were complete on all.

    `reports`: a report of each member. `has` lists the states that it holds, and `agreed` the keys of the states that
    it knows to be complete.
    """
    agreed = {tuple(key) for report in reports for key in report["agreed"]}
    return snapshot_ring.choose(
        {
            worker: [
                snapshot_ring.ShardOffer(
                    layout_epoch=cut, num_shards=size, shard=shard, version=step, owner=shard == own_part
                )
                for step, cut, size, own_part, *shards in report["has"]
                if (step, cut) in agreed
                for shard in shards
            ]
            for worker, report in zip(worker_ids, reports, strict=True)
        }
    )
