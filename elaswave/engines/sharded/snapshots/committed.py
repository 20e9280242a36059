"""The snapshot of the last committed step, and how the script's current tensors relate to it.

`commit` makes such a snapshot after each step, and `recovery` goes back to it after a failure.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from elaswave.communicator.reports import Summary, concatenation, exchange
from elaswave.core.checkpoints import writers_of
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import EngineComponent, ShardedCore
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.snapshots.copy_routes import CopyRoute, copy_routes
from elaswave.engines.sharded.snapshots.flat_shards import local_shard_bytes
from elaswave.engines.sharded.snapshots.frozen_weights import FrozenShard, FrozenWeights, changed_frozen_indices
from elaswave.engines.sharded.snapshots.snapshot import Snapshot, full_digest_of
from elaswave.engines.sharded.snapshots.split_state import SplitState, split_state
from elaswave.engines.sharded.snapshots.store import SnapshotStore
from elaswave.engines.sharded.torch_patches import detaching_locally
from elaswave.script.loop.checkpoints.state import state_of
from elaswave.state.placeholders import ShardedTensorInfo


class _TensorVersions(NamedTuple):
    """The script's sharded tensors when they last equalled a `snapshot`, of which this holds no shards."""

    snapshot: Snapshot
    digest: int
    versions: list[tuple[torch.Tensor, int]]


def state_digest_entry(shard_digest: int, grid: Grid) -> Summary:
    """Return this worker's entry for an exchange that adds the digests of all shards up to that of the state."""
    return concatenation([shard_digest], lambda digests: full_digest_of(digests, grid))


class CommittedShards(EngineComponent[ShardedCore]):
    """The committed state that this worker goes back to after a failure.

    Attributes:
        copies: the number of snapshots of each worker's shard on other workers.
        sharded_for: ids of the workers for which the script's tensors are sharded now.
    """

    def __init__(self, engine: ShardedCore, collectives: Collectives) -> None:
        """Set up the in-memory snapshots of the sharded state, to which this worker rolls back after a failure."""
        super().__init__(engine)
        self.copies = engine.member.config.snapshot.copies
        self.sharded_for: tuple[str, ...] = ()
        self.snapshots = SnapshotStore(engine, collectives)
        self.frozen_weights = FrozenWeights(engine.registered, engine.member.checkpoints.advice)
        self._tensor_versions: _TensorVersions | None = None

    def committed(self) -> Snapshot:
        assert self.snapshots.committed is not None
        return self.snapshots.committed

    @property
    def have_copies(self) -> bool:
        """Whether the state has a real snapshot, and not only the initial shard that this worker's script has made."""
        return self.snapshots.committed is not None and self.snapshots.committed.layout_epoch >= 0

    def tensors(self) -> list[torch.Tensor]:
        """Return the script's sharded tensors as of the last snapshot or restore, in the order of the flat shard."""
        return [tensor for tensor, _ in self._tensor_versions.versions] if self._tensor_versions else []

    @property
    def frozen(self) -> Mapping[int, FrozenShard]:
        """The parameters that are read again from their files, and have no snapshots."""
        return self.snapshots.committed.frozen if self.snapshots.committed else {}

    def frozen_digests(self) -> dict[torch.nn.Parameter, int]:
        return self.frozen_weights.full_digests(self.frozen)

    def present_state(self) -> SplitState:
        """Return the script's current state, split into its sharded tensors and the rest."""
        return self.split(self.frozen, self._engine.grid)

    def split(self, frozen: Collection[int], grid: Grid) -> SplitState:
        """Split the script's state into its sharded tensors and the rest, leaving out the `frozen` parameters."""
        with detaching_locally():
            state = state_of(self._loop)
            return split_state(state, grid.degrees, self.frozen_weights.indices_by_storage(frozen))

    def has_changed(self, state: SplitState) -> bool:
        """Return whether the script has modified sharded tensors since their snapshot.

        Version counters also tell of changes in other workers' shards, but not of changes by `torch._foreach_*` or
        `.data`; digests find these.
        """
        if self._tensor_versions is None:
            return False
        snapshot, digest, versions = self._tensor_versions
        if state.tensor_infos != snapshot.tensor_infos or any(
            tensor._version != version for tensor, version in versions
        ):
            return True
        if changed_frozen_indices(snapshot.frozen, self.frozen_weights.start_digests(snapshot.frozen)):
            return True
        return snapshot.start_digest(snapshot.own_shard_id, local_shard_bytes(state.tensors)).total != digest

    def record_tensor_versions(self, tensors: Sequence[torch.Tensor]) -> None:
        """Record that the script's tensors equal the newest snapshot, for `has_changed`."""
        snapshot = self.snapshots.newest
        digest = snapshot.digests[snapshot.own_shard_id]
        self._tensor_versions = _TensorVersions(
            replace(snapshot, shards={}), digest, [(tensor, tensor._version) for tensor in tensors]
        )

    def note_first_batch(self) -> None:
        """Record the data position in the loop's first snapshot, which was taken before that position was known."""
        if self.snapshots.committed is not None and self.snapshots.committed.common_state["place"] is None:
            self.snapshots.committed.common_state["place"] = self._loop.cursor.next_batch

    def draft(
        self,
        common_state: Any,
        tensor_infos: tuple[ShardedTensorInfo, ...],
        frozen: Mapping[int, FrozenShard],
        layout_epoch: int,
    ) -> Snapshot:
        """Return the metadata of a new snapshot for the current workers, without shards; `Snapshot` has the fields."""
        grid = self._engine.grid
        return Snapshot(
            step=self._member.step,
            layout_epoch=layout_epoch,
            writers=writers_of(self._member, layout_epoch),
            grid=grid,
            own_shard_id=grid.shard_id_of(self._loop.workers.group.rank),
            common_state=common_state,
            tensor_infos=tensor_infos,
            shards={},
            frozen=frozen,
            routes=self.routes(),
        )

    def with_digests(self, draft: Snapshot, own_shard: torch.Tensor) -> Snapshot:
        """Digest this worker's shard, combine the digests of all workers, and return `draft` with both. Collective."""
        digest = draft.start_digest(draft.own_shard_id, [own_shard]).total
        _, summaries = exchange(self._loop.workers.group, None, state=state_digest_entry(digest, draft.grid))
        return replace(draft, digests={draft.own_shard_id: digest}, full_digest=summaries["state"])

    def routes(self) -> tuple[CopyRoute, ...]:
        """Return which rank sends a copy of its shard to which, for the current workers and their failure domains."""
        workers = self._loop.workers
        return copy_routes(workers.domains_of(workers.ids), self.copies, self._engine.grid)

    def remote_snapshot_peers(self, members: tuple[str, ...]) -> list[int]:
        """Return the ranks on other nodes with which this worker exchanges snapshots, in the group of `members`."""
        group = self._loop.workers.group
        if not self._engine.registered.units or members != group.members:
            return []
        nodes = self.snapshots.nodes()
        peers = {rank for route in self.routes() if group.rank in route for rank in route}
        return sorted(rank for rank in peers if nodes[rank] != nodes[group.rank])
