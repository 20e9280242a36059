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
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from elaswave.base.device_copies import finish_reads
from elaswave.base.log import worker_log
from elaswave.communicator.reports import read_row
from elaswave.core.collective_backend import gather_json
from elaswave.engines.sharded.flat_shards import buffer_bytes
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.host_shards import Handle, ShardMemory
from elaswave.engines.sharded.resharding import grid_of_parts, layout, transfers_of
from elaswave.engines.sharded.shard_versions import ShardVersion
from elaswave.engines.sharded.transit import Transit
from elaswave.state.zero.remap import NO_TARGET, Part, Remap
from elaswave.state.zero.snapshot_ring import RestorePlan

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine

Key = tuple[int, int]  # see `ShardVersion.key`


class Offer(NamedTuple):
    """The memory handle and digest that holders must know of a shard that is complete on the host."""

    handle: Sequence[Any] | None
    digest: int


def _owns_already(row: Sequence[int], grid: Grid, rank: int) -> bool:
    """Return whether a rank has its shard of this grid in a snapshot buffer already, so that it needn't fetch it.

    `row` is the `ShardVersion.row` of its snapshot. The initial state that the script has made is in no such buffer.
    """
    _, cut, num_parts, own_part, *parts = row
    return cut >= 0 and (num_parts, own_part) == (grid.num_parts, grid.part_of(rank)) and own_part in parts


class Snapshots:
    """The snapshots that this worker holds.

    `committed` is the state that it goes back to; a newer one may be in `transit`.
    """

    def __init__(self, engine: "ShardedEngine") -> None:
        self._engine = engine
        self._workers = engine.loop.workers
        self.memory = ShardMemory(lambda: engine.member.device)
        self.committed: ShardVersion | None = None
        self._arriving: ShardVersion | None = None  # complete on this worker, but not known to be on all
        self._earlier: ShardVersion | None = None  # the old layout's snapshot, while `committed` has no copies
        self.transit: Transit | None = None

    # -- what is held ------------------------------------------------------------------------------------------

    def held(self) -> dict[Key, ShardVersion]:
        return {snapshot.key: snapshot for snapshot in (self._earlier, self._arriving, self.committed) if snapshot}

    @property
    def newest(self) -> ShardVersion:
        """The snapshot in transit, or else the committed one. Use only its description: its shards may be missing."""
        snapshot = self.committed if self.transit is None else self.transit.snapshot
        assert snapshot is not None
        return snapshot

    def report(self) -> dict[str, Any]:
        """Return the snapshots that this worker holds, and those known to be complete, for `shard_versions.newest`."""
        return {
            "agreed": [snapshot.key for snapshot in (self._earlier, self.committed) if snapshot],
            "has": [snapshot.row for snapshot in self.held().values()],
        }

    def adopt(self, key: Key) -> None:
        """Commit the snapshot that all workers go back to, and drop any other. Collective.

        That snapshot may still have been arriving here.
        """
        if (snapshot := self.held().get(key)) is not None:
            self._commit(snapshot)
        self._arriving = None
        self._workers.group.barrier()

    def drop_damaged(self) -> bool:
        """Drop the shards that don't match their digests, and return whether there were any."""
        if (snapshot := self.committed) is None:
            return False
        intact = {
            part: shard
            for part, shard in snapshot.shards.items()
            if snapshot.start_digest(part, [shard]).total == snapshot.digests[part]
        }
        for part in snapshot.shards.keys() - intact.keys():
            worker_log.warning(f"the snapshot of shard {part} after step {snapshot.step} was corrupted in host memory")
        self.committed = replace(snapshot, shards=intact)
        return len(intact) < len(snapshot.shards)

    def drop_interim(self) -> None:
        """Free the shard of a recovery's snapshot that has no copies, so that the next step can reuse its buffer.

        The snapshot from before the recovery still protects that state.
        """
        if self.committed is not None and self.committed.is_interim:
            self.committed = replace(self.committed, shards={})

    def _commit(self, snapshot: ShardVersion) -> None:
        """Make a snapshot the one to go back to; if it has no copies yet (is interim), keep the one before, too."""
        self._earlier = (self._earlier or self.committed) if snapshot.is_interim else None
        self.committed = snapshot
        self._arriving = None

    # -- a new snapshot ----------------------------------------------------------------------------------------

    def empty(self, draft: ShardVersion, part: int) -> torch.Tensor:
        """Return uninitialized host memory for shard number `part` of a new snapshot."""
        grid = draft.grid
        return self.memory.empty(draft.layout.size(part), buffer_bytes(draft.leaves, grid.shards, grid.partners))

    def reshard(
        self, old: ShardVersion | None, draft: ShardVersion, decision: RestorePlan, offered: Sequence[list[int] | None]
    ) -> torch.Tensor:
        """Move bytes from the old shards to the new ones, and return this worker's new flat shard. Collective.

        Args:
            old: this worker's snapshot of the state to restore, if it has one.
            draft: the new snapshot, still without shards.
            decision: tells which workers hold each old shard.
            offered: each member's `ShardVersion.row` of the old layout.
        """
        workers = self._workers
        grid = draft.grid
        old_layout = layout(draft.leaves, grid_of_parts(len(decision.holders), grid.partners))
        old_shards = old.shards if old else {}
        receivers = {
            rank: worker_id
            for rank, (worker_id, row) in enumerate(zip(workers.ids, offered, strict=True))
            if row is None or not _owns_already(row, grid, rank)
        }
        if workers.group.rank in receivers:
            own_shard = self.empty(draft, draft.own_part)
            target = Part(ranges=draft.layout.ranges(draft.own_part), tensors={"": own_shard})
        else:
            own_shard = old_shards[draft.own_part]
            target = NO_TARGET
        sources = {part: Part(ranges=old_layout.ranges(part), tensors={"": data}) for part, data in old_shards.items()}
        plan = transfers_of(workers.own_id, draft.leaves, decision.holders, grid, receivers)
        remap = Remap(workers.group, plan, sources, target, kinds={"": torch.uint8})
        remap.start().finish()
        workers.bytes_received += remap.bytes_received
        return own_shard

    def publish(
        self,
        draft: ShardVersion,
        own_shard: torch.Tensor,
        pieces: Sequence[torch.Tensor] | None = None,
        *,
        may_travel: bool = False,
    ) -> int:
        """Give this worker's shard of a new snapshot to its holders, take those that it is to hold, and commit.

        Collective. A state counts when all holders have its shards: then some member passes the last collective.
        Returns the bytes that this worker receives.

        Args:
            draft: the new snapshot without shards, with the digest of this worker's.
            own_shard: the host memory of that shard.
            pieces: the tensors on a device from which `own_shard` is still to be filled, if any.
            may_travel: if all workers say so, a snapshot from a device stays in `transit` while the script goes on.
        """
        group = self._workers.group
        part_of = draft.grid.part_of
        owners = [owner for owner, holder in draft.routes if holder == group.rank]
        nodes = self.nodes()
        on_node = [rank for rank, node in enumerate(nodes) if node == nodes[group.rank]]
        holders = [holder for owner, holder in draft.routes if owner == group.rank]
        own_offer = Offer(self.memory.handle_of(own_shard), draft.digests[draft.own_part])
        offers = self._exchange_offers(own_offer, owners, holders, on_node)
        mapped = self._map(draft, owners, offers, on_node)
        copies = {owner: self.empty(draft, part_of(owner)) for owner in owners if owner not in mapped}
        by_owner = mapped | copies | {group.rank: own_shard}
        snapshot = replace(
            draft,
            shards={part_of(owner): shard for owner, shard in by_owner.items()},
            digests={part_of(owner): offers[owner].digest for owner in by_owner},
        )
        self._arriving = None if copies or pieces is not None else snapshot
        # Tell all whose shards must be sent here, as distances in rank: equal reports travel only once.
        own_distances = sorted((owner - group.rank) % group.size for owner in copies)
        distances, consents = zip(*gather_json(group, [own_distances, may_travel]), strict=True)
        holders = sorted(holder for holder in holders if (group.rank - holder) % group.size in distances[holder])
        if self.committed is not None and self.committed.step < draft.step:
            self.memory.free_unused()  # both versions are in use now; more served only a checkpoint or a recovery
        if pieces is not None:
            receivers = holders if any(distances) else None
            self.transit = Transit(self._engine, snapshot, pieces, receivers, copies, is_checked=all(consents))
        elif any(distances):
            group.shift([(holder, own_shard) for holder in holders], [*copies.items()])
            self._arriving = snapshot
            group.barrier()
        if self.transit is None:
            self._commit(snapshot)
        elif not all(consents):
            self.await_arrival()
            group.barrier()
            self.end_transit(counts=True)
        return sum(map(len, copies.values()))

    def note_arrival(self) -> bool:
        """Return whether the snapshot in transit, if any, has arrived intact here, and hold it if so.

        The transit's reads must be done and confirmed. A collective of all workers must follow.
        """
        if self.transit is None:
            return True
        self._arriving = self.transit.snapshot if self.transit.is_intact else None
        return self._arriving is not None

    def await_arrival(self) -> bool:
        """Wait until the snapshot in transit is copied, and return whether it is intact on this worker. Collective.

        Usually the vote after the next step's batches does this waiting.
        """
        assert self.transit is not None
        finish_reads(self.transit.pending_reads(), self._engine.member.communicator.read)
        self._engine.confirm_results()
        return self.note_arrival()

    def end_transit(self, *, counts: bool) -> None:
        """Commit the snapshot in transit if it `counts`, as it is intact on all workers; otherwise drop it."""
        assert self.transit is not None
        if counts:
            self._commit(self.transit.snapshot)
        self._arriving = None
        self.transit = None

    def abort_transit(self) -> None:
        """End the transit in a recovery, and wait for the device.

        A snapshot that has arrived here stays until `adopt`.
        """
        if self.transit is not None:
            self.transit.join()
        self._engine.member.await_device()
        self.transit = None

    def nodes(self) -> list[str]:
        """Return the node id of each member that has the state, by rank."""
        view = self._engine.member.entered_view
        node_ids = {peer.worker_id: peer.node_id for peer in view.members}
        return [node_ids[worker_id] for worker_id in self._workers.ids]

    def _exchange_offers(
        self, own_offer: Offer, owners: Sequence[int], holders: Sequence[int], on_node: Sequence[int]
    ) -> dict[int, Offer]:
        """Tell the holders of this worker's shard its digest and memory handle (its offer), and get those of others.

        Return by rank the offers of this worker, of the `owners` whose shards it holds, and of its predecessor among
        the ranks `on_node`.
        """
        group = self._workers.group
        index = on_node.index(group.rank)
        receivers = sorted({*holders, on_node[(index + 1) % len(on_node)]} - {group.rank})
        senders = sorted({*owners, on_node[index - 1]} - {group.rank})
        notes = group.exchange_notes(json.dumps(own_offer).encode(), receivers, senders)
        offers = {sender: Offer(*read_row(note)) for sender, note in zip(senders, notes, strict=True)}
        return offers | {group.rank: own_offer}

    def _map(
        self, draft: ShardVersion, owners: Sequence[int], offers: Mapping[int, Offer], on_node: Sequence[int]
    ) -> dict[int, torch.Tensor]:
        """Map the shards of the owners on this node into memory, and return them by rank.

        If some owner is on another node, a neighbour's shard is mapped too, which costs nothing.
        """
        rank = self._workers.group.rank
        neighbour = {on_node[on_node.index(rank) - 1]} - {rank} if {*owners} - {*on_node} else set()
        shards = dict[int, torch.Tensor]()
        for owner in ({*owners} & {*on_node}) | neighbour:
            size = draft.layout.size(draft.grid.part_of(owner))
            if not size:
                shards[owner] = torch.empty(0, dtype=torch.uint8)
            elif (handle := offers[owner].handle) and (shard := Handle(*handle).map(size)) is not None:
                shards[owner] = shard
            elif owner in owners and self.committed is not None and self.committed.cut < 0:
                worker_log.warning("the memory of a worker on this node can't be mapped, so its snapshot is a copy")
        return shards
