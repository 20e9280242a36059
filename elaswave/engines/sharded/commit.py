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
from elaswave.engines.sharded import memory_check
from elaswave.engines.sharded.committed import state_digest_entry
from elaswave.engines.sharded.flat_shards import pack_into, pieces_of
from elaswave.engines.sharded.frozen import FrozenShard, changed_numbers
from elaswave.engines.sharded.parts import SnapshotPart
from elaswave.engines.sharded.shard_versions import ShardVersion
from elaswave.script.loop.steps.step import Step
from elaswave.state.numerics.digests import Digests


class _StepDigests(NamedTuple):
    """Digests of this worker's shards: its part of that of all `weights`, and one for each `frozen` parameter."""

    weights: Digests
    frozen: Digests


class _FrozenChanged(Exception):
    """The script has changed frozen parameters on some worker, so they need snapshots from now on."""

    def __init__(self, numbers: set[int]) -> None:
        self.numbers = numbers


class Commit(SnapshotPart):
    """The part of the engine that turns the script's present tensors into the newest snapshot."""

    def snapshot_start(self) -> None:
        """Take the first snapshot of a loop; initial workers first check that the job fits in memory."""
        engine = self._engine
        engine.unsharded_weights.after_restoring()
        if self._loop.status.is_initial_worker:
            memory_check.check_hosts(engine)
            memory_check.check_devices(engine)
        self._loop.workers.group.barrier()  # synchronizes the workers as a step's vote would; see `snapshots`
        self._copy_state()

    def snapshot_step(self, step: Step, *, may_travel: bool) -> None:
        """Advance the loop's position past a finished step, and snapshot the new shards. Collective; raises PeerLost.

        `may_travel`: the script may begin the next step while the snapshot is copied, if this step allows that.
        """
        loop = self._loop
        may_travel = may_travel and self._engine.ahead.is_possible_after(step)
        loop.checks.comparison.commit()
        loop.move_to(step.number, next_batch=step._next_batch)
        loop.ranks.sharded.capture_behind(step)  # the script's variables that differ between ranks
        began_s = self._member.recorder.clock.monotonic()
        if self._member.device == CPU:  # look for a failure now, as the slow copy comes before the next message
            self._member.mesh.poll()
        self.snapshot(f"has ended step {step.number}", may_travel=may_travel)
        took_s = self._member.recorder.clock.monotonic() - began_s
        loop.reports.snapshot_fields = {"snapshot_s": took_s, "snapshot_bytes": self._snapshots.memory.num_bytes}
        self._engine.headroom.note_step()

    def snapshot(self, activity: str, *, may_travel: bool = False) -> None:
        """Make the script's present tensors the snapshot of the last step. Collective; raises PeerLost.

        Args:
            activity: describes where the script is, which must be the same on all workers.
            may_travel: the script may go on before the copies have arrived; see `ahead`.
        """
        self._engine.unsharded_weights.before_commit()
        is_compared = self._loop.compares_weights(self._member.step)
        weights = self._engine.kept.start_digest(self._member.mesh.read) if is_compared else None
        self._copy_state(activity, weights, may_travel=may_travel)

    def _copy_state(
        self, activity: str = "begins its steps", weights: Digests | None = None, *, may_travel: bool = False
    ) -> None:
        """Copy the state after the last step, here and on neighbours; all members with the state call this.

        `activity`: where they are in their scripts; `weights`: has this worker's part of the digest of all weights.
        `may_travel`: the script may go on before the copies have arrived, see `ahead`.
        """
        shards = self._shards
        frozen_digests = shards.frozen_weights.start_digests(shards.frozen, self._member.mesh.read)
        digests = _StepDigests(weights or Digests(), frozen_digests)
        try:
            self._copy(shards.frozen, activity, digests, may_travel=may_travel and not shards.committed().is_interim)
        except _FrozenChanged as changed:  # try again, with the changed parameters in the snapshot
            unchanged = {number: shard for number, shard in shards.frozen.items() if number not in changed.numbers}
            self._copy(unchanged, activity, digests, may_travel=False)
        self._engine.unsharded_tensors.receivers.clear()

    def _copy(
        self, frozen: Mapping[int, FrozenShard], activity: str, digests: _StepDigests, *, may_travel: bool
    ) -> None:
        """Digest the local shards, exchange reports, and publish the snapshot. Collective.

        Raises _FrozenChanged if some worker has changed one of the `frozen` parameters.
        """
        engine = self._engine
        snapshots = self._snapshots
        read = self._member.mesh.read
        state = self._shards.split(frozen, engine.grid)
        # The "cut" numbers the snapshots of one step, so it goes up if this step has one already.
        last_step, last_cut = self._shards.committed().key
        draft = self._shards.draft(state.unsharded, state.leaves, frozen, last_cut + (last_step == self._member.step))
        snapshots.drop_interim()
        is_on_device = state.device != CPU
        pieces = pieces_of(state.tensors)
        own_shard = None if is_on_device else pack_into(snapshots.empty(draft, draft.own_part), pieces)
        shard_digest = draft.start_digest(draft.own_part, pieces if own_shard is None else [own_shard], read)
        sources = shard_digest, *digests, engine.neighbours, self._loop.ranks.sharded
        finish_reads([pending for source in sources for pending in source.pending_reads()], read)
        engine.confirm_results()
        draft = self._report_step(activity, draft, shard_digest.total, digests)
        if own_shard is None:  # only now, as the last vote may have freed this buffer
            snapshots.publish(draft, snapshots.empty(draft, draft.own_part), pieces, may_travel=may_travel)
        else:
            snapshots.publish(draft, own_shard)
        self._shards.note_live(state.tensors)

    def _report_step(self, activity: str, draft: ShardVersion, of_shard: int, digests: _StepDigests) -> ShardVersion:
        """Exchange a step's digests with all workers, and return the `draft` of its snapshot with them filled in.

        `of_shard` is the digest of this worker's shard; `activity` tells where its script is. The update is refused if
        neighbours have recomputed a sample of some worker's optimizer step with another result. Raises _FrozenChanged
        if frozen parameters differ from their files.
        """
        workers = self._loop.workers
        neighbours = self._engine.neighbours
        ranks = self._loop.ranks.sharded
        reports, summaries = workers.exchange(
            activity,
            [changed_numbers(draft.frozen, digests.frozen), ranks.offer()],
            state=state_digest_entry(of_shard, draft.grid),
            weights=digest_sums([digests.weights.total]),
            steps=sparse_rows(workers.group, neighbours.step_digests()),
        )
        changed, variables = zip(*reports, strict=True)
        ranks.receive(variables)
        if suspects := neighbours.wrong_steppers(summaries["steps"]):
            self._loop.checks.rechecks.refuse_update(suspects, self._member.step)
        if numbers := set[int]().union(*changed):
            raise _FrozenChanged(numbers)
        (weights,) = summaries["weights"]
        return replace(
            draft, digests={draft.own_part: of_shard}, whole_digest=summaries["state"], weights_digest=weights
        )

    def complete_copies(self) -> None:
        """Send the copies that a recovery has put off until the next commit, as members may leave before it.

        Such a snapshot is called interim. All members with the state call this.
        """
        if (interim := self._snapshots.committed) is not None and interim.is_interim:
            draft = replace(interim, cut=interim.cut + 1, routes=self._shards.routes(), is_interim=False)
            own_shard = interim.shards[interim.own_part]
            self._snapshots.publish(self._shards.with_digests(draft, own_shard), own_shard)
