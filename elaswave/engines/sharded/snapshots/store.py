"""The snapshots that a worker holds in host memory, and how a new one gets to all its holders.

Devices keep none. A holder on the owner's node maps the owner's buffer; only the others get copies. Hence a worker may
overwrite a buffer only after a collective that all have entered when they had dropped the snapshot in it.

After each step, a worker copies its shard of the weights and the optimizer state into one of two pinned buffers. Copies
for other nodes travel through NCCL once that has formed. After a recovery, other nodes get new copies only with the
next step, as long as the old ones still cover `snapshot.copies` further workers, or one node. Otherwise they are
renewed at once, as after the failure of a whole node, or in a job of four workers on two nodes.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from elaswave.base.device_copies import finish_reads
from elaswave.base.log import worker_log
from elaswave.communicator.reports import gather_json, read_row
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import ShardedCore
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.snapshots.async_copy import AsyncCopy
from elaswave.engines.sharded.snapshots.flat_shards import buffer_bytes
from elaswave.engines.sharded.snapshots.host_buffers import Handle, ShardMemory
from elaswave.engines.sharded.snapshots.resharding import grid_without_replicas, layout, transfers_of
from elaswave.engines.sharded.snapshots.snapshot import Snapshot
from elaswave.state.zero.remap import NO_TARGET, Part, Remap
from elaswave.state.zero.snapshot_ring import RestorePlan

Key = tuple[int, int]  # see `Snapshot.key`


class ShardInfo(NamedTuple):
    """The memory handle and digest that holders must know of a shard that is complete on the host."""

    handle: Sequence[Any] | None
    digest: int


def _already_has_shard(summary: Sequence[int], grid: Grid, rank: int) -> bool:
    """Return whether a rank has its shard for `grid` in a snapshot buffer already, so that it needn't fetch it.

    `summary` is the `Snapshot.summary` of that rank. A negative layout epoch marks the script's initial state, which is
    in no such buffer.
    """
    _, layout_epoch, replica_size, own_shard_id, *held_shard_ids = summary
    return (
        layout_epoch >= 0
        and (replica_size, own_shard_id) == (grid.replica_size, grid.shard_id_of(rank))
        and own_shard_id in held_shard_ids
    )


class SnapshotStore:
    """The snapshots that this worker holds.

    `committed` is the state that it goes back to; a newer one may still be in `async_copy`.
    """

    def __init__(self, engine: ShardedCore, collectives: Collectives) -> None:
        """Begin without snapshots, and with an empty pool of host buffers."""
        self._collectives = collectives
        self._engine = engine
        self._workers = engine.loop.workers
        self.memory = ShardMemory(lambda: engine.member.device)
        self.committed: Snapshot | None = None
        self._unconfirmed: Snapshot | None = None  # complete on this worker, but not known to be on all
        self._before_resharding: Snapshot | None = None  # the old layout's snapshot, while `committed` has no copies
        self.async_copy: AsyncCopy | None = None

    # -- what is held ------------------------------------------------------------------------------------------

    def held(self) -> dict[Key, Snapshot]:
        """Return the snapshots that are complete on this worker, by key, even if others have yet to confirm them."""
        return {
            snapshot.key: snapshot
            for snapshot in (self._before_resharding, self._unconfirmed, self.committed)
            if snapshot
        }

    @property
    def newest(self) -> Snapshot:
        """The snapshot in flight, or else the committed one. Use only its description: its shards may be missing."""
        snapshot = self.committed if self.async_copy is None else self.async_copy.snapshot
        assert snapshot is not None
        return snapshot

    def report(self) -> dict[str, Any]:
        """Return the snapshots that this worker holds, and those known to be complete, for `shard_versions.newest`."""
        return {
            "agreed": [snapshot.key for snapshot in (self._before_resharding, self.committed) if snapshot],
            "has": [snapshot.summary for snapshot in self.held().values()],
        }

    def adopt(self, key: Key) -> None:
        """Commit the snapshot that all workers go back to, and drop any other. Collective.

        That snapshot may still have been arriving here.
        """
        if (snapshot := self.held().get(key)) is not None:
            self._commit(snapshot)
        self._unconfirmed = None
        self._workers.group.barrier()

    def drop_damaged(self) -> bool:
        """Drop the snapshot's shards that no longer match their checksums, and return whether there were any."""
        if (snapshot := self.committed) is None:
            return False
        intact = {
            shard_id: shard
            for shard_id, shard in snapshot.shards.items()
            if snapshot.start_digest(shard_id, [shard]).total == snapshot.digests[shard_id]
        }
        for shard_id in snapshot.shards.keys() - intact.keys():
            worker_log.warning(
                f"the snapshot of shard {shard_id} after step {snapshot.step} was corrupted in host memory"
            )
        self.committed = replace(snapshot, shards=intact)
        return len(intact) < len(snapshot.shards)

    def free_shard_without_copies(self) -> None:
        """Free the shard of a recovery's snapshot that has no copies, so that the next step can reuse its buffer.

        The snapshot from before the recovery still protects that state.
        """
        if self.committed is not None and self.committed.lacks_copies:
            self.committed = replace(self.committed, shards={})

    def _commit(self, snapshot: Snapshot) -> None:
        """Make a snapshot the one to roll back to. If peers have no copies of it yet, keep the previous one, too."""
        self._before_resharding = (self._before_resharding or self.committed) if snapshot.lacks_copies else None
        self.committed = snapshot
        self._unconfirmed = None

    # -- a new snapshot ----------------------------------------------------------------------------------------

    def empty(self, draft: Snapshot, shard_id: int) -> torch.Tensor:
        """Return uninitialized host memory for shard number `shard_id` of a new snapshot."""
        grid = draft.grid
        return self.memory.empty(
            draft.layout.size(shard_id), buffer_bytes(draft.tensor_infos, grid.shards, grid.mp_size)
        )

    def reshard(
        self, old: Snapshot | None, draft: Snapshot, restore_plan: RestorePlan, summaries: Sequence[list[int] | None]
    ) -> torch.Tensor:
        """Move bytes from the old shards to the new ones, and return this worker's new flat shard. Collective.

        Args:
            old: this worker's snapshot of the state to restore, if it has one.
            draft: the new snapshot, still without shards.
            restore_plan: tells which workers hold each old shard.
            summaries: each worker's `Snapshot.summary` of the old layout.
        """
        workers = self._workers
        grid = draft.grid
        old_layout = layout(draft.tensor_infos, grid_without_replicas(len(restore_plan.holders), grid.mp_size))
        old_shards = old.shards if old else {}
        receivers = {
            rank: worker_id
            for rank, (worker_id, summary) in enumerate(zip(workers.ids, summaries, strict=True))
            if summary is None or not _already_has_shard(summary, grid, rank)
        }
        if workers.group.rank in receivers:
            own_shard = self.empty(draft, draft.own_shard_id)
            target = Part(ranges=draft.layout.ranges(draft.own_shard_id), tensors={"": own_shard})
        else:
            own_shard = old_shards[draft.own_shard_id]
            target = NO_TARGET
        sources = {
            shard_id: Part(ranges=old_layout.ranges(shard_id), tensors={"": data})
            for shard_id, data in old_shards.items()
        }
        plan = transfers_of(workers.own_id, draft.tensor_infos, restore_plan.holders, grid, receivers)
        remap = Remap(workers.group, plan, sources, target, kinds={"": torch.uint8})
        remap.start().finish()
        workers.bytes_received += remap.bytes_received
        return own_shard

    def publish(
        self,
        draft: Snapshot,
        own_shard: torch.Tensor,
        device_shards: Sequence[torch.Tensor] | None = None,
        *,
        may_overlap: bool = False,
    ) -> int:
        """Send this worker's shard of a new snapshot to the peers that back it up, receive theirs, and commit.

        Collective. A state counts when all holders have its shards: then some worker passes the last collective.
        Returns the bytes that this worker receives.

        Args:
            draft: the new snapshot without shards, with the digest of this worker's.
            own_shard: the host memory of that shard.
            device_shards: the tensors on a device from which `own_shard` is still to be filled, if any.
            may_overlap: if all workers say so, a snapshot from a device is copied while the script goes on.
        """
        group = self._workers.group
        shard_id_of = draft.grid.shard_id_of
        owners = [owner for owner, holder in draft.routes if holder == group.rank]
        nodes = self.nodes()
        local_ranks = [rank for rank, node in enumerate(nodes) if node == nodes[group.rank]]
        holders = [holder for owner, holder in draft.routes if owner == group.rank]
        own_info = ShardInfo(self.memory.handle_of(own_shard), draft.digests[draft.own_shard_id])
        shard_infos = self._exchange_shard_infos(own_info, owners, holders, local_ranks)
        mapped = self._map_local_shards(draft, owners, shard_infos, local_ranks)
        copies = {owner: self.empty(draft, shard_id_of(owner)) for owner in owners if owner not in mapped}
        by_owner = mapped | copies | {group.rank: own_shard}
        snapshot = replace(
            draft,
            shards={shard_id_of(owner): shard for owner, shard in by_owner.items()},
            digests={shard_id_of(owner): shard_infos[owner].digest for owner in by_owner},
        )
        self._unconfirmed = None if copies or device_shards is not None else snapshot
        # Tell all whose shards must be sent here, as distances in rank: equal reports travel only once.
        own_rank_offsets = sorted((owner - group.rank) % group.size for owner in copies)
        rank_offsets, overlap_votes = zip(*gather_json(group, [own_rank_offsets, may_overlap]), strict=True)
        holders = sorted(holder for holder in holders if (group.rank - holder) % group.size in rank_offsets[holder])
        if self.committed is not None and self.committed.step < draft.step:
            self.memory.free_unused()  # both versions are in use now; more served only a checkpoint or a recovery
        if device_shards is not None:
            receivers = holders if any(rank_offsets) else None
            self.async_copy = AsyncCopy(
                self._engine.member,
                self._collectives,
                snapshot,
                device_shards,
                receivers,
                copies,
                is_checked=all(overlap_votes),
            )
        elif any(rank_offsets):
            group.shift([(holder, own_shard) for holder in holders], [*copies.items()])
            self._unconfirmed = snapshot
            group.barrier()
        if self.async_copy is None:
            self._commit(snapshot)
        elif not all(overlap_votes):
            self.await_arrival()
            group.barrier()
            self.finish_async_copy(is_intact=True)
        return sum(map(len, copies.values()))

    def note_arrival(self) -> bool:
        """Return whether the asynchronous copy of a snapshot, if any, has arrived intact here; keep it if so.

        The copy's reads must be done and confirmed. A collective of all workers must follow.
        """
        if self.async_copy is None:
            return True
        self._unconfirmed = self.async_copy.snapshot if self.async_copy.is_intact else None
        return self._unconfirmed is not None

    def await_arrival(self) -> bool:
        """Wait until the snapshot in flight is copied, and return whether it is intact on this worker. Collective.

        Usually the vote after the next step's batches does this waiting.
        """
        assert self.async_copy is not None
        finish_reads(self.async_copy.pending_reads(), self._engine.member.communicator.read)
        self._engine.confirm_results()
        return self.note_arrival()

    def finish_async_copy(self, *, is_intact: bool) -> None:
        """Commit the snapshot that was copied asynchronously if it `is_intact` on all workers; otherwise drop it."""
        assert self.async_copy is not None
        if is_intact:
            self._commit(self.async_copy.snapshot)
        self._unconfirmed = None
        self.async_copy = None

    def abort_async_copy(self) -> None:
        """Cancel the asynchronous copy of a snapshot in a recovery, and wait for the device.

        A snapshot that has arrived here stays until `adopt`.
        """
        if self.async_copy is not None:
            self.async_copy.join()
        self._engine.member.await_device()
        self.async_copy = None

    def nodes(self) -> list[str]:
        """Return the node id of each worker that has the state, by rank."""
        view = self._engine.member.entered_view
        node_ids = {peer.worker_id: peer.node_id for peer in view.members}
        return [node_ids[worker_id] for worker_id in self._workers.ids]

    def _exchange_shard_infos(
        self, own_info: ShardInfo, owners: Sequence[int], holders: Sequence[int], local_ranks: Sequence[int]
    ) -> dict[int, ShardInfo]:
        """Send this shard's digest and shared-memory handle to the peers that back it up, and receive theirs.

        Return by rank the infos of this worker, of the `owners` whose shards it backs up, and of its predecessor among
        the `local_ranks` of its node.
        """
        group = self._workers.group
        index = local_ranks.index(group.rank)
        receivers = sorted({*holders, local_ranks[(index + 1) % len(local_ranks)]} - {group.rank})
        senders = sorted({*owners, local_ranks[index - 1]} - {group.rank})
        messages = group.exchange_notes(json.dumps(own_info).encode(), receivers, senders)
        shard_infos = {sender: ShardInfo(*read_row(message)) for sender, message in zip(senders, messages, strict=True)}
        return shard_infos | {group.rank: own_info}

    def _map_local_shards(
        self, draft: Snapshot, owners: Sequence[int], shard_infos: Mapping[int, ShardInfo], local_ranks: Sequence[int]
    ) -> dict[int, torch.Tensor]:
        """Memory-map the snapshot shards of the `owners` on this node, which saves a copy; return them by rank.

        If some owner is on another node, the shard of the previous local rank is mapped too, which costs nothing.
        """
        rank = self._workers.group.rank
        neighbour = {local_ranks[local_ranks.index(rank) - 1]} - {rank} if {*owners} - {*local_ranks} else set()
        shards = dict[int, torch.Tensor]()
        for owner in ({*owners} & {*local_ranks}) | neighbour:
            size = draft.layout.size(draft.grid.shard_id_of(owner))
            if not size:
                shards[owner] = torch.empty(0, dtype=torch.uint8)
            elif (handle := shard_infos[owner].handle) and (shard := Handle(*handle).map(size)) is not None:
                shards[owner] = shard
            elif owner in owners and self.committed is not None and self.committed.layout_epoch < 0:
                worker_log.warning("the memory of a worker on this node can't be mapped, so its snapshot is a copy")
        return shards
