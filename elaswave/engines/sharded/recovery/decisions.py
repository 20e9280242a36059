"""Decides how a sharded job recovers after its workers have changed.

The workers report their snapshots and where their scripts are. `restoring` reshards the newest complete snapshot on the
hosts, and `state_loader` loads it into the script's objects. If a script can't go on from there, `shutdown` takes over.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NoReturn

from elaswave.communicator.reports import gather_json
from elaswave.engines.sharded.fsdp.in_place import reset_forward_backward
from elaswave.engines.sharded.gathered_parameters import as_shards
from elaswave.engines.sharded.memory import startup_check
from elaswave.engines.sharded.memory.resharding_check import Fit, ReshardingMemoryCheck
from elaswave.engines.sharded.recovery.incomplete_groups import IncompleteGroups
from elaswave.engines.sharded.recovery.restoring import LOST_WITH_HOLDERS, NEEDS_FIRST_SHARDS, Restorer, have_snapshots
from elaswave.engines.sharded.recovery.standby_swap import StandbySwap
from elaswave.engines.sharded.recovery.state_loader import StateLoader
from elaswave.engines.sharded.snapshots.split_state import SplitState
from elaswave.engines.sharded.training import ShardedTraining, SnapshotComponent
from elaswave.engines.sharded.unsharded_weights import UnshardedWeights
from elaswave.errors import Unrecoverable
from elaswave.script.loop.checkpoints.state import adopt_position
from elaswave.state.numerics.digests import Digests

ERROR_MAX = 300  # characters of a script's error in a message
LEFT_TOO_SOON = "a worker has failed while the script left its loop, before the snapshot of the last step had arrived"
FAILED_IN_RESUME = "a worker has failed before the state of the checkpoint had a snapshot"


class Recovery(SnapshotComponent):
    """The decisions of a recovery: which state the workers go back to, and how their scripts go on from it."""

    _is_resharding_complete = False  # the last resharding has run to its end

    def __init__(
        self,
        engine: ShardedTraining,
        incomplete_groups: IncompleteGroups,
        memory_check: ReshardingMemoryCheck,
        restorer: Restorer,
        standby_swap: StandbySwap,
        state_loader: StateLoader,
        unsharded_weights: UnshardedWeights,
    ) -> None:
        super().__init__(engine)
        self._incomplete_groups = incomplete_groups
        self._memory_check = memory_check
        self._restorer = restorer
        self._standby_swap = standby_swap
        self._state_loader = state_loader
        self._unsharded_weights = unsharded_weights

    def redistribute_state(self, *, is_new_view: bool) -> None:
        """Reshard the state if workers have failed or joined. Collective.

        `is_new_view`: the workers have just formed process groups for a new membership, so standbys may be admitted
        first.
        """
        engine = self._engine
        if is_new_view and self._loop.workers.all_begin:  # the first snapshot alone may exceed a container
            startup_check.check_hosts(engine)
        if is_new_view:
            self._standby_swap.admit_standbys()
        else:
            self._shards.note_first_batch()
        sharded_for = self._incomplete_groups.members if engine.has_incomplete_group else self._shards.sharded_for
        if is_new_view or sharded_for != self._loop.workers.ids:
            self._unsharded_weights.adopt_changes()
            with as_shards():
                self._reshard()
            self._await_backend()
            self._unsharded_weights.after_restoring()

    def _reshard(self) -> None:
        """Roll back to the newest complete snapshot, resharded for the current number of workers. Collective.

        If some worker's script can't continue from that state, all save it, and restart or end.
        """
        engine = self._engine
        loop = self._loop
        incomplete_groups = self._incomplete_groups
        if incomplete_groups.missing_ranks:  # a model-parallel group is incomplete
            self._handle_incomplete_groups()
            return
        is_inside_step = (
            loop.status.is_in_step
            or loop.status.step_is_abandoned
            or loop.status.is_ending
            or incomplete_groups.is_waiting
        )
        is_outside_steps = bool(self._shards.sharded_for) and self._shards.have_copies and not is_inside_step
        if all(gather_json(loop.workers.group, is_outside_steps and self._is_intact)):
            return  # only workers without the state have come or gone
        self._is_resharding_complete = False
        self._begin_resharding()
        self._restorer.offer_initial_state()
        script_state = self._shards.present_state()
        frozen_before = self._shards.frozen.keys()
        step_before = self._member.step
        reports = self._restorer.restore(
            partial(self._exchange_reports, script_state, is_outside_steps=is_outside_steps)
        )
        snapshot = self._shards.committed()
        if snapshot.frozen.keys() != frozen_before:
            script_state = self._shards.present_state()
        self._roll_back_to(snapshot.step, reports)
        loop.ranks.sharded.review_interruptions([report["interruption"] for report in reports])
        if any(report["needs_all_ranks"] for report in reports):
            engine.shutdown.restart_for_evaluation()
        if any(report["stranded"] for report in reports):  # the failure has hit code that can't be repeated
            raise engine.shutdown.save_after_unrepeatable_code()
        self._continue_script(
            reports, script_state, keeps_common_state=is_outside_steps and step_before == snapshot.step
        )
        self._is_resharding_complete = True
        incomplete_groups.end_wait()

    def _continue_script(
        self, reports: Sequence[dict[str, Any]], script_state: SplitState, *, keeps_common_state: bool
    ) -> None:
        """Load the restored shards into the model, and decide whether the interrupted step continues or is abandoned.

        Args:
            script_state: the script's state before the recovery.
            keeps_common_state: the script is outside of steps and has lost none, so its unsharded values remain valid.
        """
        engine = self._engine
        loop = self._loop
        state_loader = self._state_loader
        site = engine.failure_site
        snapshot = self._shards.committed()
        step_fits = self._memory_check.fit is Fit.STEP
        has_rolled_back = loop.status.present_step is not None and loop.status.present_step.number > snapshot.step + 1
        step_continues = self._standby_swap.decide(reports) and step_fits and not has_rolled_back
        continues_in_batches = step_continues and site.is_within_batches
        # this worker's shards are still the right ones
        if continues_in_batches and state_loader.has_same_rank_and_world_size:
            reset_forward_backward(engine.registered.units)
            state_loader.finish_recovery()
        elif continues_in_batches or keeps_common_state:
            state_loader.load_snapshot(script_state.common_state, script_state)
        elif self._incomplete_groups.is_waiting:  # the loop may have begun an epoch since
            state_loader.load_snapshot({**snapshot.common_state, "place": loop.cursor.next_batch}, script_state)
        elif step_fits or not site.is_within_batches:  # otherwise the rest of the step needs the smaller shards
            state_loader.load_snapshot(snapshot.common_state, script_state)
        site.is_restored = site.is_within_batches and not step_continues
        loop.status.step_is_abandoned = site.is_restored

    @property
    def _is_intact(self) -> bool:
        """Whether the shards and snapshots suit the current workers, and no failure has interrupted the script."""
        if (
            not self._is_resharding_complete
            or self._engine.has_lost_member
            or self._shards.sharded_for != self._loop.workers.ids
        ):
            return False
        snapshot = self._shards.committed()
        return (snapshot.step, snapshot.routes) == (self._member.step, self._shards.routes())

    def _begin_resharding(self) -> None:
        """Drop interrupted work, and let the process groups form while the state is resharded."""
        self._drop_interrupted_work()
        _, first_unit = self._engine.registered.units[0]
        groups = self._engine.collectives.backend_groups()
        self._member.collective_backend.prepare(self._loop.workers.group, groups, first_unit.device)

    def _await_backend(self) -> None:
        """Let a job that needs NCCL wait for it now, as a script's collectives within a group can't. Collective."""
        engine = self._engine
        workers = self._loop.workers.group
        device = engine.registered.units[0][1].device
        has_groups = engine.grid.mp_size > 1
        if device.type != "cpu" and (has_groups or workers.is_large) and not engine.has_incomplete_group:
            self._member.collective_backend.choose(workers, engine.backend_groups(), device, has_groups=has_groups)

    def _drop_interrupted_work(self) -> None:
        """Drop the rechecks, gradient sums and asynchronous snapshot copy that a failure has interrupted.

        This waits until the copies to the host that were queued before the failure have ended.
        """
        engine = self._engine
        engine.optimizer_recheck.forget()
        engine.block_buffers.close()
        if engine.gradients.sharded_sums is not None:
            engine.gradients.sharded_sums.drop_totals()
        self._snapshots.abort_async_copy()

    def _exchange_reports(self, script_state: SplitState, *, is_outside_steps: bool) -> list[dict[str, Any]]:
        """All-gather what a recovery is decided by: each worker's snapshots, and where its script was interrupted.

        Args:
            script_state: the script's current state, which may have changed since its snapshot.
            is_outside_steps: the script is in no step, so nothing that it has done since will be repeated.
        """
        engine = self._engine
        workers = self._loop.workers
        has_lost_receiver = not engine.unsharded_tensors.receivers <= {*workers.ids}
        is_unrepeatable = engine.failure_site.is_in_unrepeatable_code or has_lost_receiver
        has_initial_state = self._snapshots.committed is not None and not self._shards.have_copies
        own_report = {
            **self._report(),
            **self._standby_swap.report(),
            "stranded": is_outside_steps and (is_unrepeatable or self._shards.has_changed(script_state)),
            "needs_all_ranks": is_outside_steps and engine.failure_site.needs_all_ranks,
            "interruption": self._loop.ranks.sharded.interruption,
            "commits_next": self._will_snapshot_next,
            "in_files": self._restorer.equal_to_files if has_initial_state else None,
        }
        return gather_json(workers.group, own_report)

    def _report(self) -> dict[str, Any]:
        """Return this worker's report for a recovery: its snapshots, and what may keep its script from going on.

        `Restorer.choose_state` and `_roll_back_to` read the reports of all workers.
        """
        engine = self._engine
        checkpoint = self._loop.checkpointing.loaded_state
        return {
            **self._snapshots.report(),
            **engine.snapshot_overlap.report(),
            "error": engine.failure_site.script_error[:ERROR_MAX],
            "resumes_at": checkpoint["step"] if checkpoint is not None and engine.has_begun else 0,
        }

    @property
    def _will_snapshot_next(self) -> bool:
        """Whether a new snapshot follows right after this recovery: a step is repeated, or workers only join.

        The recovery may then put off its copies to other workers. After a join it must not if some steps are rechecked
        (`referee.share`), as checking a new worker's optimizer needs these copies.
        """
        loop = self._loop
        if (snapshot := self._snapshots.committed) is None:
            return True
        only_joins = {*self._shards.sharded_for} < {*loop.workers.ids} and not loop.checks.rechecks.referee.share
        return not snapshot.lacks_copies and (loop.status.is_in_step or loop.status.step_is_abandoned or only_joins)

    def _roll_back_to(self, step: int, reports: Sequence[dict[str, Any]]) -> None:
        """Roll back to the restored `step`; restart the job if some worker's script can't continue from there."""
        engine = self._engine
        if any(report["resumes_at"] > step for report in reports):  # the snapshot has the script's initial weights
            engine.shutdown.restart_from_checkpoint(FAILED_IN_RESUME)
        can_continue = engine.snapshot_overlap.after_restoring(step, reports)
        if script_errors := [report["error"] for report in reports if report["error"]]:
            engine.shutdown.restart_after_error(script_errors[0])
        if not can_continue:
            self._loop.script.return_to_step()
            engine.shutdown.save_and_restart(LEFT_TOO_SOON)

    def _handle_incomplete_groups(self) -> None:
        """Agree on the state to go back to while a model-parallel group is incomplete, without resharding it.

        The survivors then wait for a replacement. If the script reaches no place at which one can join, the rest of
        that group leaves; if the job can't do without them, all workers restart or end.
        """
        engine = self._engine
        loop = self._loop
        incomplete_groups = self._incomplete_groups
        self._is_resharding_complete = False
        self._drop_interrupted_work()
        own_report = {**self._report(), **incomplete_groups.report()}
        reports = gather_json(loop.workers.group, own_report)
        if not have_snapshots(reports):
            self._begin_with_complete_groups()
        plan = self._restorer.choose_state(reports, LOST_WITH_HOLDERS)
        can_wait = incomplete_groups.can_wait(plan, reports)
        if not can_wait and incomplete_groups.can_shrink(plan):
            incomplete_groups.leave()
        if not (can_wait or any(report["has_trained"] for report in reports)):  # the snapshot may lack a checkpoint
            engine.shutdown.restart_from_checkpoint(incomplete_groups.reason)

        self._snapshots.adopt((plan.version, plan.layout_epoch))
        incomplete_groups.begin_wait(plan)
        engine.has_lost_member = True
        snapshot = self._snapshots.committed
        if snapshot is not None and (loop.status.step_is_abandoned or self._member.step != plan.version):
            adopt_position(loop, snapshot.common_state)
            loop.status.weight_digests = Digests()
        self._roll_back_to(plan.version, reports)
        if can_wait or all(report["is_ending"] for report in reports):
            return
        if loop.status.step_is_abandoned:
            loop.script.return_to_step()
        why = f"{incomplete_groups.reason} outside of the script's steps"
        if all(report["awaits_new"] for report in reports):
            engine.shutdown.save_and_restart(why)
        loop.workers.waiting.end()
        engine.save_and_end(f"{why}, and no replacement is coming")

    def _begin_with_complete_groups(self) -> NoReturn:
        """Handle an incomplete model-parallel group before the first snapshot: await a replacement, or drop it.

        Raises Unrecoverable if no group is complete.
        """
        engine = self._engine
        workers = self._loop.workers
        if workers.all_begin and not self._member.restart.checkpoint:
            self._loop.workers.waiting.await_view(NEEDS_FIRST_SHARDS)
        if not engine.able_to_compute(workers.ids):
            raise Unrecoverable(f"{self._incomplete_groups.reason}. {self._member.checkpoints.advice()}")
        self._incomplete_groups.leave()
