"""Finds the newest snapshot that the workers have together, and reshards it in host memory for their current number.

NCCL forms again meanwhile. The new shards must add up to the digest that the devices computed after the step. If they
don't, the corrupted snapshot is named, and another copy takes its place. That check is left out if replicas differ in
their last digits, as they may with `fast` numerics.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from elaswave.communicator.reports import gather_json
from elaswave.core.checkpoints import writers_of
from elaswave.engines.sharded.fsdp.meshes import grid_of
from elaswave.engines.sharded.memory.resharding_check import Fit, ReshardingMemoryCheck
from elaswave.engines.sharded.snapshots.flat_shards import packed
from elaswave.engines.sharded.snapshots.resharding import layout
from elaswave.engines.sharded.snapshots.snapshot import Snapshot, newest
from elaswave.engines.sharded.training import ShardedTraining, SnapshotComponent
from elaswave.errors import LaunchError, Unrecoverable
from elaswave.state import states
from elaswave.state.placeholders import tensor_infos_in
from elaswave.state.zero import snapshot_ring

LACKS_FIRST_SHARD = (
    "a worker has failed before its initial shard had a snapshot, so all start the script again; earlier trainings "
    "resume from their checkpoints, or are repeated"
)
NEEDS_FIRST_SHARDS = "no snapshot or checkpoint has the initial shards of the failed workers"
LOST_WITH_HOLDERS = "a worker has failed together with all that had snapshots of its shard"


def _frozen_in_files_on_all_ranks(reports: Sequence[dict[str, Any]]) -> list[int]:
    """Return the frozen parameters of which every initial worker has found its shard in a file."""
    return sorted(set.intersection(*({*report["in_files"]} for report in reports if report["in_files"] is not None)))


def have_snapshots(reports: Sequence[dict[str, Any]]) -> bool:
    """Return whether some worker has a snapshot, beyond the initial state that its own script has made."""
    # The initial state has a negative layout epoch.
    return any(layout_epoch >= 0 for report in reports for _, layout_epoch in report["agreed"])


class Restorer(SnapshotComponent):
    """The half of a recovery that works on snapshots, and leaves the script's objects as they are."""

    def __init__(self, engine: ShardedTraining, memory_check: ReshardingMemoryCheck) -> None:
        super().__init__(engine)
        self._memory_check = memory_check
        self._begins_later_training = engine.loop.workers.has_state
        self.equal_to_files: list[int] = []  # numbers of the frozen parameters whose initial shards equal their files

    def offer_initial_state(self) -> None:
        """Use the freshly initialized model as this worker's first snapshot, if it is there when training begins."""
        if self._snapshots.committed is None and (self._loop.status.is_initial_worker or self._begins_later_training):
            self.equal_to_files = self._shards.frozen_weights.equal_to_files()
            self._snapshots.committed = self._initial_snapshot(self.equal_to_files)

    def restore(self, exchange_reports: Callable[[], list[dict[str, Any]]]) -> list[dict[str, Any]]:
        """Reshard the newest intact snapshot for the current workers, in host memory; return their reports. Collective.

        Copies that fail their digests are dropped, and others are tried. Each attempt calls `exchange_reports`.
        """
        snapshots = self._snapshots
        workers = self._loop.workers
        why_lost = LOST_WITH_HOLDERS
        while True:
            reports = exchange_reports()
            plan = self.choose_state(reports, why_lost)
            snapshots.adopt((plan.version, plan.layout_epoch))
            draft, own_shard, digest = self._fetch(plan, reports)
            draft = self._shards.with_digests(draft, own_shard)
            if digest in (None, draft.full_digest):
                break
            why_lost = f"the snapshots of step {draft.step} don't have their digest, so a host's memory is faulty"
            if not any(gather_json(workers.group, snapshots.drop_damaged())):
                raise Unrecoverable(f"{why_lost}. {self._member.checkpoints.advice()}")
        if plan.layout_epoch >= 0:  # it is negative for the script's initial state
            self._memory_check.decide(draft)
        if self._can_defer_copies(plan, reports):
            draft = replace(draft, routes=(), lacks_copies=True)
        workers.bytes_received += snapshots.publish(draft, own_shard)
        self._loop.move_to(draft.step)
        return reports

    def choose_state(self, reports: Sequence[dict[str, Any]], why_lost: str) -> snapshot_ring.RestorePlan:
        """Return which snapshot to restore, and who has its shards. If shards are lost, wait, restart, or raise."""
        plan = newest(self._loop.workers.ids, reports)
        if isinstance(plan, snapshot_ring.LostState):
            if self._loop.workers.all_begin:
                self._loop.workers.waiting.await_view(NEEDS_FIRST_SHARDS)  # a new worker makes the same shard
            if self._member.training_index and not have_snapshots(reports):
                # The model may depend on the results of earlier trainings, which a replay doesn't compute.
                self._member.restart.go_back(LACKS_FIRST_SHARD, LaunchError(why_lost))
            raise Unrecoverable(f"{why_lost}. {self._member.checkpoints.advice()}")
        return plan

    def _fetch(
        self, plan: snapshot_ring.RestorePlan, reports: Sequence[dict[str, Any]]
    ) -> tuple[Snapshot, torch.Tensor, int | None]:
        """Fetch this worker's new shard of the snapshot that `plan` names, from the workers that have it. Collective.

        Returns the new snapshot's metadata, this worker's shard, and the digest that all shards must add up to, if
        known.
        """
        group = self._loop.workers.group
        key = plan.version, plan.layout_epoch
        # An entry of "has" describes a snapshot that the worker holds, and begins with its step and layout epoch.
        summaries = [
            next((summary for summary in report["has"] if tuple(summary[:2]) == key), None) for report in reports
        ]
        snapshot = self._snapshots.held().get(key)
        frozen_digests: Mapping[int, int | None] = {
            number: shard.full_digest for number, shard in self._shards.frozen.items()
        }
        if snapshot is not None and snapshot.layout_epoch < 0:  # the script's initial state
            frozen_digests = dict.fromkeys(_frozen_in_files_on_all_ranks(reports))
            if self.equal_to_files:
                snapshot = self._initial_snapshot(frozen_digests)
        shared: Any = None
        if snapshot is not None:
            shared = snapshot.common_state, frozen_digests, snapshot.weights_digest, snapshot.full_digest
        if not all(summaries) or plan.version == 0:  # all begin with the values of the first worker
            shared = states.broadcast(group, shared, [*map(bool, summaries)].index(True))
        common_state, frozen_digests, weights_digest, digest = shared

        tensor_infos = (
            snapshot.tensor_infos
            if snapshot and common_state is snapshot.common_state
            else tensor_infos_in(common_state)
        )
        frozen = self._shards.frozen_weights.verify(group, self._engine.grid, frozen_digests)
        newest_layout_epoch = max(layout_epoch for report in reports for _, layout_epoch, *_ in report["has"])
        draft = self._shards.draft(common_state, tensor_infos, frozen, max(0, newest_layout_epoch + 1))
        draft = replace(draft, step=plan.version, weights_digest=weights_digest)
        return draft, self._snapshots.reshard(snapshot, draft, plan, summaries), digest

    def _can_defer_copies(self, plan: snapshot_ring.RestorePlan, reports: Sequence[dict[str, Any]]) -> bool:
        """Return whether copying the resharded snapshot to other workers can wait until the next commit.

        That commit sends new copies in any case. Until then the old copies serve, if they protect as well.
        """
        workers = self._loop.workers
        domains = dict(zip(workers.ids, workers.domains_of(workers.ids), strict=True))
        are_old_copies_enough = all(
            len(holders) > self._shards.copies and len({domains[holder] for holder in holders}) > 1
            for holders in plan.holders
        )
        commit_follows = self._memory_check.fit is Fit.STEP and all(report["commits_next"] for report in reports)
        return (
            are_old_copies_enough and commit_follows and plan.layout_epoch >= 0 and len({*self._snapshots.nodes()}) > 1
        )

    def _initial_snapshot(self, frozen: Collection[int]) -> Snapshot:
        """Return the initial state that this worker's script has built as a snapshot, for the first resharding.

        `frozen`: the numbers of the parameters to leave out, as they are read from their files; see
        `_frozen_in_files_on_all_ranks`.
        """
        grid = grid_of(self._engine.registered.units, self._engine.script_grid.context)
        common_state, tensors, tensor_infos = self._shards.split(frozen, grid)
        own_shard_id = grid.shard_id_of(dist.get_rank())
        shards = {own_shard_id: packed(tensors)}
        if self._member.restart.checkpoint:
            # The shard of the worker that was left out is missing, and the checkpoint replaces all in any case.
            sizes = map(layout(tensor_infos, grid).size, range(layout(tensor_infos, grid).num_shards))
            shards = {
                shard_id: torch.from_numpy(np.zeros(size, np.uint8)) for shard_id, size in enumerate(sizes)
            } | shards
        return Snapshot(
            step=self._member.step,
            # A negative number marks an initial state. It has the size, as agents may have told different world sizes.
            layout_epoch=-grid.size,
            writers=writers_of(self._member, -grid.size),
            grid=grid,
            own_shard_id=own_shard_id,
            common_state=common_state,
            tensor_infos=tensor_infos,
            shards=shards,
            frozen={},
        )
