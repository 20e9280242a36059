"""Commits a step: the workers digest their new shards, exchange reports, and publish a snapshot.

In a whole step, the host waits for its GPU three times, and the workers agree five times. Between nodes there is one
more of each. With `CPUOffloadPolicy`, the step waits for snapshots between hosts.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from elaswave.base.device import CPU
from elaswave.base.device_copies import finish_reads
from elaswave.communicator.reports import digest_sums, sparse_rows
from elaswave.engines.sharded.memory import startup_check
from elaswave.engines.sharded.memory.resharding_check import ReshardingMemoryCheck
from elaswave.engines.sharded.snapshots.committed import state_digest_entry
from elaswave.engines.sharded.snapshots.flat_shards import local_shard_bytes, pack_into
from elaswave.engines.sharded.snapshots.frozen_weights import FrozenShard, changed_frozen_indices
from elaswave.engines.sharded.snapshots.snapshot import Snapshot
from elaswave.engines.sharded.training import ShardedTraining, SnapshotComponent
from elaswave.engines.sharded.unsharded_weights import UnshardedWeights
from elaswave.script.loop.steps.step_state import StepState
from elaswave.state.numerics.digests import Digests


class _StepDigests(NamedTuple):
    """Digests of this worker's local shards: one for all `weights`, and one for each `frozen` parameter."""

    weights: Digests
    frozen: Digests


class _FrozenChanged(Exception):
    """The script has changed frozen parameters on some worker, so they need snapshots from now on."""

    def __init__(self, frozen_indices: set[int]) -> None:
        self.frozen_indices = frozen_indices


class Commit(SnapshotComponent):
    """Copies the script's current tensors into a new snapshot, which commits the step."""

    def __init__(
        self, engine: ShardedTraining, memory_check: ReshardingMemoryCheck, unsharded_weights: UnshardedWeights
    ) -> None:
        super().__init__(engine)
        self._memory_check = memory_check
        self._unsharded_weights = unsharded_weights

    def snapshot_start(self) -> None:
        """Take the first snapshot of a loop; initial workers first check that the job fits in memory."""
        engine = self._engine
        self._unsharded_weights.after_restoring()
        if self._loop.status.is_initial_worker:
            startup_check.check_hosts(engine)
            startup_check.check_devices(engine)
        self._loop.workers.group.barrier()  # synchronizes the workers as a step's vote would; see `store`
        self._snapshot_state()

    def snapshot_step(self, step: StepState, *, may_overlap: bool) -> None:
        """Advance the data position past a finished step, and snapshot the new shards. Collective; raises PeerLost.

        `may_overlap`: the script may begin the next step while the snapshot is copied, if this step allows that.
        """
        loop = self._loop
        may_overlap = may_overlap and self._engine.snapshot_overlap.is_possible_after(step)
        loop.checks.comparison.commit()
        loop.move_to(step.number, next_batch=step._next_batch)
        loop.ranks.sharded.capture_behind_step()  # the script's variables that differ between ranks
        began_s = self._member.recorder.clock.monotonic()
        if self._member.device == CPU:  # look for a failure now, as the slow copy comes before the next message
            self._member.communicator.poll()
        self.snapshot(f"has ended step {step.number}", may_overlap=may_overlap)
        took_s = self._member.recorder.clock.monotonic() - began_s
        loop.reports.snapshot_fields = {"snapshot_s": took_s, "snapshot_bytes": self._snapshots.memory.num_bytes}
        self._memory_check.note_step()

    def snapshot(self, activity: str, *, may_overlap: bool = False) -> None:
        """Make the script's current tensors the snapshot of the last step. Collective; raises PeerLost.

        Args:
            activity: describes where the script is, which must be the same on all workers.
            may_overlap: the script may go on before the copies have arrived; see `overlap`.
        """
        self._unsharded_weights.before_commit()
        is_compared = self._loop.compares_weights(self._member.step)
        weights = self._engine.registered.start_digest(self._member.communicator.read) if is_compared else None
        self._snapshot_state(activity, weights, may_overlap=may_overlap)

    def _snapshot_state(
        self, activity: str = "begins its steps", weights: Digests | None = None, *, may_overlap: bool = False
    ) -> None:
        """Snapshot the state in host memory, on this worker and its peers. Collective.

        Frozen parameters are left out, unless the script turns out to have modified them.

        Args:
            activity: describes where the script is, which must be the same on all workers.
            weights: this worker's contribution to the digest of all weights.
            may_overlap: the next step may begin before the copies have arrived; see `overlap`.
        """
        shards = self._shards
        frozen_digests = shards.frozen_weights.start_digests(shards.frozen, self._member.communicator.read)
        digests = _StepDigests(weights or Digests(), frozen_digests)
        try:
            self._digest_and_publish(
                shards.frozen, activity, digests, may_overlap=may_overlap and not shards.committed().lacks_copies
            )
        except _FrozenChanged as changed_frozen:  # try again, with the changed parameters in the snapshot
            unchanged = {
                number: shard for number, shard in shards.frozen.items() if number not in changed_frozen.frozen_indices
            }
            self._digest_and_publish(unchanged, activity, digests, may_overlap=False)
        self._engine.unsharded_tensors.receivers.clear()

    def _digest_and_publish(
        self, frozen: Mapping[int, FrozenShard], activity: str, digests: _StepDigests, *, may_overlap: bool
    ) -> None:
        """Checksum the local shards, exchange the checksums, and copy the shards to the host and to peers. Collective.

        Raises _FrozenChanged if some worker has modified one of the `frozen` parameters, which snapshots leave out.
        """
        engine = self._engine
        snapshots = self._snapshots
        read = self._member.communicator.read
        state = self._shards.split(frozen, engine.grid)
        # The layout epoch also numbers the snapshots of one step, so it goes up if this step has one already.
        last_step, last_layout_epoch = self._shards.committed().key
        draft = self._shards.draft(
            state.common_state, state.tensor_infos, frozen, last_layout_epoch + (last_step == self._member.step)
        )
        snapshots.free_shard_without_copies()
        is_on_device = state.device != CPU
        local_shards = local_shard_bytes(state.tensors)
        own_shard = None if is_on_device else pack_into(snapshots.empty(draft, draft.own_shard_id), local_shards)
        shard_digest = draft.start_digest(draft.own_shard_id, local_shards if own_shard is None else [own_shard], read)
        readers = shard_digest, *digests, engine.optimizer_recheck, self._loop.ranks.sharded
        finish_reads([pending for source in readers for pending in source.pending_reads()], read)
        engine.confirm_results()
        draft = self._exchange_digests(activity, draft, shard_digest.total, digests)
        if own_shard is None:  # only now, as the last vote may have freed this buffer
            snapshots.publish(draft, snapshots.empty(draft, draft.own_shard_id), local_shards, may_overlap=may_overlap)
        else:
            snapshots.publish(draft, own_shard)
        self._shards.record_tensor_versions(state.tensors)

    def _exchange_digests(
        self, activity: str, draft: Snapshot, shard_digest_value: int, digests: _StepDigests
    ) -> Snapshot:
        """Exchange a step's digests with all workers, and return the `draft` of its snapshot with them filled in.

        `shard_digest_value` is the digest of this worker's shard; `activity` tells where its script is. The update is
        refused if peers have recomputed a sample of some worker's optimizer step with another result. Raises
        _FrozenChanged if frozen parameters differ from their files.
        """
        workers = self._loop.workers
        optimizer_recheck = self._engine.optimizer_recheck
        rank_variables = self._loop.ranks.sharded
        reports, summaries = workers.exchange(
            activity,
            [changed_frozen_indices(draft.frozen, digests.frozen), rank_variables.offer()],
            state=state_digest_entry(shard_digest_value, draft.grid),
            weights=digest_sums([digests.weights.total]),
            steps=sparse_rows(workers.group, optimizer_recheck.step_digests()),
        )
        changed_frozen, variables = zip(*reports, strict=True)
        rank_variables.receive(variables)
        if suspects := optimizer_recheck.faulty_workers(summaries["steps"]):
            self._loop.checks.rechecks.refuse_update(suspects, self._member.step)
        if frozen_indices := set[int]().union(*changed_frozen):
            raise _FrozenChanged(frozen_indices)
        (weights,) = summaries["weights"]
        return replace(
            draft,
            digests={draft.own_shard_id: shard_digest_value},
            full_digest=summaries["state"],
            weights_digest=weights,
        )

    def complete_copies(self) -> None:
        """Send peers their copies of the last snapshot, if a recovery has deferred that. Collective.

        The next commit would send new copies, but workers may leave before it.
        """
        if (committed := self._snapshots.committed) is not None and committed.lacks_copies:
            draft = replace(
                committed, layout_epoch=committed.layout_epoch + 1, routes=self._shards.routes(), lacks_copies=False
            )
            own_shard = committed.shards[committed.own_shard_id]
            self._snapshots.publish(self._shards.with_digests(draft, own_shard), own_shard)
