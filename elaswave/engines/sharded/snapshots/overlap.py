"""Overlaps the copy of a step's snapshot with the batches of the next step.

Until the vote on these batches, the step is pending, and its events are held back. If a worker fails meanwhile, all go
back to the snapshot before, and the pending step is recomputed. Its code has run to its end on all workers, so nobody
is told that it is the main worker then, and afterwards the script's variables are put forward to what they were.

A step waits for its snapshot unless it is known to be an ordinary one that the script can repeat.

These steps wait for their snapshot, so that it doesn't overlap the next step:

- All steps on CPUs or with offloaded shards.
- All steps under Accelerate and Fabric, and those of TRL's trainers that generate.
- All steps of a loop that can't be restored: one that calls `next`, has `enumerate` or `zip` around `job.steps`,
  advances an iterator of its own, changes large tensors that aren't registered, or uses `step.once`. So do those with
  another `elasticity.script_state` than `share`.
- The last step of an epoch or a loop, a repeated step, and one after which workers join or leave.
- A step that evaluates, saves, or calls `job.on_main`; and one that calls a collective after it has asked `is_main`.
- A step that changes sharded tensors before its batches have ended. That discards the pending snapshot, as the digest
  of its chunks shows.

A `break` at the top of a step waits for the snapshot before the code after the loop runs. If a worker fails just then,
the others save the step before, and the job restarts from it. If a step changes weights and then breaks before its
batches, the last checkpoint has that change. An error that ends the job during the batches of step 8 saves step 6.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from elaswave.base.device import CPU
from elaswave.base.device_copies import PendingRead
from elaswave.base.log import Notices, worker_log
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import EngineComponent, ShardedCore
from elaswave.engines.sharded.snapshots.committed import CommittedShards
from elaswave.engines.sharded.unsharded_tensors import UnshardedTensors
from elaswave.script.loop.status import StepRepetition
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.variables.undo import Undo

SPREAD_FRACTION = (
    0.9  # of a step's collectives, among which the chunks are spread; the last ones arrive during the rest
)
CHANGED_EARLY = (
    "the script has changed sharded tensors before the batches of step {step} had ended. Such a step waits for its "
    "snapshot; to avoid that, change them behind the batches"
)
OTHER_WEIGHTS = (
    "step {step} was computed again after the failure, and has given other weights, as it depends on something that "
    "can't be repeated, such as a clock. What the script has logged in it is of the first time"
)


def chunks_due(num_chunks: int, num_collectives_done: int, num_collectives_in_step: int) -> int:
    """Return how many chunks of a snapshot's copy should be queued by now, to spread them over a step's collectives."""
    return min(
        num_chunks, math.ceil(num_chunks * num_collectives_done / max(1.0, SPREAD_FRACTION * num_collectives_in_step))
    )


class PendingStep(NamedTuple):
    """A step whose code has run, but that doesn't count until its snapshot has arrived.

    Attributes:
        undo: the snapshot of the script's variables at the step's start.
        num_journal_lines: the number of lines in the journal before the step.
        events: functions that write the step's events.
    """

    number: int
    weights_digest: int
    undo: Undo | None
    num_journal_lines: int
    events: list[Callable[[], None]]


class Recomputation(NamedTuple):
    """A step that all workers have run and must compute again, with the digest of the weights that it gave."""

    step: int
    weights_digest: int


class SnapshotOverlap(EngineComponent[ShardedCore]):
    """Tracks the pending step, and queues the chunks of its snapshot during the next step.

    The engine's hooks, such as `before_step`, call the methods of the same name.

    Attributes:
        must_wait: the current step has done something that is not to be repeated.
    """

    def __init__(
        self,
        engine: ShardedCore,
        collectives: Collectives,
        shards: CommittedShards,
        unsharded_tensors: UnshardedTensors,
    ) -> None:
        """Begin without a pending step: a step that has run, but whose snapshot is still being copied."""
        super().__init__(engine)
        self._collectives = collectives
        self._shards = shards
        self._snapshots = shards.snapshots
        self._unsharded_tensors = unsharded_tensors
        self.pending: PendingStep | None = None
        self.must_wait = False
        self._recomputation: Recomputation | None = None
        self._expected_num_votes = 0  # the workers' count of votes, if the step has only the one on its batches
        self._num_collectives_in_step = 0  # collectives so far in this step
        self._num_collectives_in_batch = 0  # collectives so far in this batch
        self._num_collectives_per_batch = 0  # collectives of the previous batch
        self._notices = Notices()

    # -- the step that is to be pending --------------------------------------------------------------------------

    def before_step(self) -> None:
        """Reset the counts of votes and collectives for a new step."""
        self.must_wait = False
        self._expected_num_votes = self._loop.workers.agreements
        self._num_collectives_in_step = 0

    def note_vote(self) -> None:
        """Note the workers' regular vote on a step's batches; any other vote makes the step wait for its snapshot."""
        self._expected_num_votes += 1

    def is_possible_after(self, step: StepState) -> bool:
        """Return whether the next step may begin before this step's snapshot is copied, as far as this worker knows.

        A failure would then repeat this step, so it must have had no side effects: no evaluation, checkpoint or work of
        `job.on_main`. Each of these takes a vote among the workers, which `agreements` counts.
        """
        loop = self._loop
        if self._member.device == CPU or not loop.adapter.may_run_ahead or not loop.script.can_repeat_steps():
            return False
        is_last = step.ends_epoch or step.number >= loop.data.epochs.last_step
        is_checkpoint_due = self._member.checkpoints.is_due(step.number) or loop.files.are_due
        has_gathered_to_one_rank = bool(self._unsharded_tensors.receivers)
        has_side_effects = (
            self.must_wait or has_gathered_to_one_rank or loop.workers.agreements != self._expected_num_votes
        )
        is_recovering = self.pending is not None or self._recomputation is not None
        if is_last or is_checkpoint_due or has_side_effects or is_recovering or loop.once.is_used:
            return False
        return not loop.replayed.inspector.has_iterators_around_steps()

    def note_step(self, step: StepState) -> None:
        """Record a finished step: it is pending while its snapshot is still being copied, and final otherwise.

        If the step was computed again after a failure, this also gives the script's variables back the values that they
        had before, and warns if the weights differ from the first time.
        """
        loop = self._loop
        digest = self._snapshots.newest.weights_digest
        if self._snapshots.async_copy is not None:
            self.pending = PendingStep(step.number, digest, loop.script.undo_of_step, len(loop.replay.journal), [])
            return
        self._finalize_pending_step()
        recomputation = self._recomputation
        self._recomputation = None
        loop.status.attempt = StepRepetition.FIRST
        if recomputation is None:
            return
        loop.script.go_forward()
        is_repeatable = self._member.is_exact and not loop.gradients.is_noisy
        if is_repeatable and digest != recomputation.weights_digest and loop.workers.is_first:
            worker_log.warning(OTHER_WEIGHTS.format(step=step.number))

    def _finalize_pending_step(self) -> None:
        """Make the pending step final, if there is one, and write the events that were held back for it."""
        pending = self.pending
        self.pending = None
        for write_events in pending.events if pending else ():
            self._member.recorder.defer(write_events)
            self._member.recorder.flush_deferred()

    # -- the next step -------------------------------------------------------------------------------------------

    def before_batches(self) -> None:
        self._num_collectives_in_batch = 0

    def after_collective(self) -> None:
        """Queue the next chunks of the previous step's snapshot copy, after a collective of forward or backward.

        The chunks are spread over the step, each after a collective, which it would otherwise delay. None is queued
        while a recheck may record the batch's operations, as it would record the copies, too.
        """
        loop = self._loop
        assignment = self._engine.rounds
        if not (loop.status.is_computing and assignment.all_batches):
            return
        self._num_collectives_in_batch += 1
        async_copy = self._snapshots.async_copy
        may_be_recorded = assignment.is_recheck or (loop.must_check_determinism and loop.gradients.is_noisy)
        if async_copy is None or may_be_recorded:
            return
        self._num_collectives_in_step += 1
        num_due = chunks_due(
            async_copy.num_chunks,
            self._num_collectives_in_step,
            self._num_collectives_per_batch * assignment.num_rounds,
        )
        self._collectives.communicate(lambda: async_copy.queue(num_due))

    def after_batch(self) -> None:
        """Remember how many collectives the batch had, so that the snapshot's chunks can be spread over them."""
        if self._loop.status.is_computing:
            self._num_collectives_per_batch = self._num_collectives_in_batch
            self._num_collectives_in_batch = 0

    def pending_reads(self) -> list[PendingRead]:
        """Return the device-to-host reads that complete the copy of the previous step's snapshot.

        The script's objects are searched for iterators here, as the device is still busy with the batches.
        """
        if self._loop.adapter.may_run_ahead and self._member.device != CPU:
            self._loop.script.find_iterators()
        async_copy = self._snapshots.async_copy
        return [] if async_copy is None else async_copy.pending_reads()

    def learn(self, reports: Sequence[bool]) -> None:
        """End the snapshot's transfer, and make the pending step final if the snapshot is intact on all workers.

        `reports` say for each worker whether it is intact there; see `SnapshotStore.note_arrival`.
        """
        if self._snapshots.async_copy is None:
            return
        self._snapshots.finish_async_copy(is_intact=all(reports))
        if all(reports):
            self._finalize_pending_step()
        elif self._loop.workers.is_first and self._notices.claim(CHANGED_EARLY):
            worker_log.info(CHANGED_EARLY.format(step=self._member.step + 1))

    def wait(self) -> None:
        """Wait for the pending step's snapshot, and make that step final. Collective; raises PeerLost."""
        if self._snapshots.async_copy is not None:
            self.learn(self._loop.workers.gather("waits for its snapshot", self._snapshots.await_arrival()))
        if self.pending is not None:  # the script has changed its tensors, and then left its loop
            self._engine.snapshot_again(f"has changed its shards after step {self._member.step}")
            self._finalize_pending_step()

    # -- a recovery ----------------------------------------------------------------------------------------------

    def report(self) -> dict[str, Any]:
        """Return what the other workers need to know of the pending step in a recovery; see `after_restoring`.

        "computed" is the number and weights digest of a step that has run but has no snapshot yet, or None. "has_left"
        says that the script has left its loop, and so can't repeat that step.
        """
        loop = self._loop
        pending = self.pending
        is_in_training_loop = loop.status.is_in_step or loop.status.step_is_abandoned or loop.status.is_between_steps
        has_left = loop.status.is_left or loop.status.is_ending or not is_in_training_loop
        recomputation = self._recomputation if pending is None else (pending.number, pending.weights_digest)
        return {"computed": recomputation and [*recomputation], "has_left": pending is not None and has_left}

    def after_restoring(self, step: int, reports: Sequence[Mapping[str, Any]]) -> bool:
        """After a rollback to `step`, arrange to repeat the next step if it had run, but its snapshot was lost.

        `reports`: each worker's `report`. Return false if that step can't be offered again, as some script has left its
        loop.
        """
        loop = self._loop
        unsaved_step = max(
            (Recomputation(*report["computed"]) for report in reports if report["computed"]), default=None
        )
        if unsaved_step is None or unsaved_step.step <= step:
            self._finalize_pending_step()
            return True
        if self._recomputation is None:
            self._recomputation = unsaved_step
            loop.status.attempt = StepRepetition.SILENT_REPETITION
            loop.script.note_forward(is_in_next_step=self.pending is not None)
            if loop.workers.is_first:
                worker_log.info(
                    f"the snapshot of step {unsaved_step.step} had not arrived, so that step is computed again"
                )
        self.go_back()
        return not any(report["has_left"] for report in reports)

    def go_back(self) -> None:
        """Discard the step whose snapshot has not arrived; the script's variables follow when this step ends."""
        pending = self.pending
        self.pending = None
        if pending is not None:
            self._loop.replay.forget_from(pending.num_journal_lines)
            self._loop.script.go_back(pending.undo)
