"""The recovery of a sharded job after its workers have changed.

The workers report their snapshots and where their scripts are. `restoring` reshards the newest complete snapshot on the
hosts, and `installing` loads it into the script's objects. If a script can't go on from there, `endings` takes over.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NoReturn

from elaswave.core.collective_backend import gather_json
from elaswave.engines.sharded import memory_check
from elaswave.engines.sharded.fsdp.in_place import end_passes
from elaswave.engines.sharded.gathered import as_shards
from elaswave.engines.sharded.headroom import Fit
from elaswave.engines.sharded.parts import SnapshotPart
from elaswave.engines.sharded.restoring import LOST_WITH_HOLDERS, NEEDS_FIRST_SHARDS, have_snapshots
from elaswave.engines.sharded.split_state import SplitState
from elaswave.errors import Unrecoverable
from elaswave.script.loop.checkpoints.state import adopt_position
from elaswave.state.numerics.digests import Digests

ERROR_MAX = 300  # characters of a script's error in a message
LEFT_TOO_SOON = "a worker has failed while the script left its loop, before the snapshot of the last step had arrived"
FAILED_IN_RESUME = "a worker has failed before the state of the checkpoint had a snapshot"


class Recovery(SnapshotPart):
    """The decisions of a recovery: which state the workers go back to, and how their scripts go on from it."""

    _is_installed = False  # the last resharding has run to its end

    def redistribute_state(self, *, is_new_view: bool) -> None:
        """Reshard the state for the present members, if they may have changed. All that have the state call this.

        `is_new_view`: the workers have just formed their groups for a view, so standbys may be admitted first.
        """
        engine = self._engine
        if is_new_view and self._loop.workers.all_begin:  # the first snapshot alone may exceed a container
            memory_check.check_hosts(engine)
        if is_new_view:
            engine.swap.admit_standbys()
        else:
            self._shards.note_first_batch()
        settled_for = engine.vacancy.members if engine.has_vacancy else self._shards.sharded_for
        if is_new_view or settled_for != self._loop.workers.ids:
            engine.unsharded_weights.adopt_changes()
            with as_shards():
                self._reshard()
            engine.unsharded_weights.after_restoring()

    def _reshard(self) -> None:
        """Restore the newest state that the members have together, resharded for their present number. Collective.

        If some script can't go on from that state, all save it, and restart or end.
        """
        engine = self._engine
        loop = self._loop
        vacancy = engine.vacancy
        if vacancy.lacking:  # a model-parallel group is incomplete
            self._open_vacancy()
            return
        is_inside_step = (
            loop.status.is_in_step or loop.status.step_is_abandoned or loop.status.is_ending or vacancy.is_open
        )
        is_outside_steps = bool(self._shards.sharded_for) and self._shards.have_copies and not is_inside_step
        if all(gather_json(loop.workers.group, is_outside_steps and self._is_intact)):
            return  # only members without the state have come or gone
        self._is_installed = False
        self._begin_resharding()
        engine.restorer.offer_initial_state()
        own_state = self._shards.present_state()
        frozen_before = self._shards.frozen.keys()
        step_before = self._member.step
        reports = engine.restorer.restore(partial(self._exchange_reports, own_state, is_outside_steps=is_outside_steps))
        snapshot = self._shards.committed()
        if snapshot.frozen.keys() != frozen_before:
            own_state = self._shards.present_state()
        self._return_to(snapshot.step, reports)
        loop.ranks.sharded.review_interruptions([report["interruption"] for report in reports])
        if any(report["needs_all_ranks"] for report in reports):
            engine.endings.restart_for_evaluation()
        if any(report["stranded"] for report in reports):  # the failure has hit code that can't be repeated
            raise engine.endings.save_stranded()
        self._continue_script(reports, own_state, keeps_position=is_outside_steps and step_before == snapshot.step)
        self._is_installed = True
        vacancy.close()

    def _continue_script(
        self, reports: Sequence[dict[str, Any]], own_state: SplitState, *, keeps_position: bool
    ) -> None:
        """Give the script the restored shards, and decide whether its interrupted step goes on or is abandoned.

        Args:
            own_state: the script's state before the recovery.
            keeps_position: the script is outside of steps and has lost none, so its unsharded values remain valid.
        """
        engine = self._engine
        loop = self._loop
        installer = engine.installer
        interruption = engine.interruption
        snapshot = self._shards.committed()
        step_fits = engine.headroom.fit is Fit.STEP
        has_gone_back = loop.status.present_step is not None and loop.status.present_step.number > snapshot.step + 1
        step_goes_on = engine.swap.decide(reports) and step_fits and not has_gone_back
        goes_on_here = step_goes_on and interruption.is_within_batches
        if goes_on_here and installer.has_same_place:  # this worker's shards are still the right ones
            end_passes(engine.kept.units)
            installer.go_live()
        elif goes_on_here or keeps_position:
            installer.install(own_state.unsharded, own_state)
        elif engine.vacancy.is_open:  # the loop may have begun an epoch since
            installer.install({**snapshot.unsharded, "place": loop.cursor.next_batch}, own_state)
        elif step_fits or not interruption.is_within_batches:  # otherwise the rest of the step needs the smaller shards
            installer.install(snapshot.unsharded, own_state)
        interruption.is_restored = interruption.is_within_batches and not step_goes_on
        loop.status.step_is_abandoned = interruption.is_restored

    @property
    def _is_intact(self) -> bool:
        """Whether the shards and snapshots suit the present members, and no failure has interrupted the script."""
        if not self._is_installed or self._engine.has_lost_member or self._shards.sharded_for != self._loop.workers.ids:
            return False
        snapshot = self._shards.committed()
        return (snapshot.step, snapshot.routes) == (self._member.step, self._shards.routes())

    def _begin_resharding(self) -> None:
        """Drop interrupted work, and let the process groups form while the state is resharded."""
        self._drop_interrupted_work()
        _, first_unit = self._engine.kept.units[0]
        groups = self._engine.collectives.carried_groups()
        self._member.collective_backend.prepare(self._loop.workers.group, groups, first_unit.device)

    def _drop_interrupted_work(self) -> None:
        """Drop the checks, gradient sums and snapshot in transit that a failure has interrupted.

        This waits until the copies to the host that were queued before the failure have ended.
        """
        engine = self._engine
        engine.neighbours.forget()
        engine.block_buffers.close()
        if engine.gradients.sharded_sums is not None:
            engine.gradients.sharded_sums.drop_totals()
        self._snapshots.abort_transit()

    def _exchange_reports(self, own_state: SplitState, *, is_outside_steps: bool) -> list[dict[str, Any]]:
        """Gather from all members what a recovery decides by: their snapshots, and where their scripts are.

        Args:
            own_state: the script's present state, which may have changed since its snapshot.
            is_outside_steps: the script is in no step, so nothing that it has done since will be repeated.
        """
        engine = self._engine
        workers = self._loop.workers
        has_lost_receiver = not engine.unsharded_tensors.receivers <= {*workers.ids}
        is_stranded = engine.interruption.is_stranded or has_lost_receiver
        has_initial_state = self._snapshots.committed is not None and not self._shards.have_copies
        own_report = {
            **self._report(),
            **engine.swap.report(),
            "stranded": is_outside_steps and (is_stranded or self._shards.has_changed(own_state)),
            "needs_all_ranks": is_outside_steps and engine.interruption.needs_all_ranks,
            "interruption": self._loop.ranks.sharded.interruption,
            "commits_next": self._commits_next,
            "in_files": engine.restorer.equal_to_files if has_initial_state else None,
        }
        return gather_json(workers.group, own_report)

    def _report(self) -> dict[str, Any]:
        """Return this worker's report for a recovery: its snapshots, and what may keep its script from going on.

        `Restorer.choose_state` and `_return_to` read the reports of all members.
        """
        engine = self._engine
        checkpoint = self._loop.checkpointing.loaded_state
        return {
            **self._snapshots.report(),
            **engine.ahead.report(),
            "error": engine.interruption.script_error[:ERROR_MAX],
            "resumes_at": checkpoint["step"] if checkpoint is not None and engine.has_begun else 0,
        }

    @property
    def _commits_next(self) -> bool:
        """Whether a new snapshot follows right after this recovery: a step is repeated, or workers only join.

        The recovery may then put off its copies to other workers. After a join it must not if some steps are rechecked
        (`referee.share`), as checking a new worker's optimizer needs these copies.
        """
        loop = self._loop
        if (snapshot := self._snapshots.committed) is None:
            return True
        only_joins = {*self._shards.sharded_for} < {*loop.workers.ids} and not loop.checks.rechecks.referee.share
        return not snapshot.is_interim and (loop.status.is_in_step or loop.status.step_is_abandoned or only_joins)

    def _return_to(self, step: int, reports: Sequence[dict[str, Any]]) -> None:
        """Go back to this step, whose state all workers have; restart the job if some script can't go on from there."""
        engine = self._engine
        if any(report["resumes_at"] > step for report in reports):  # the snapshot has the script's initial weights
            engine.endings.restart_from_checkpoint(FAILED_IN_RESUME)
        can_go_on = engine.ahead.after_restoring(step, reports)
        if script_errors := [report["error"] for report in reports if report["error"]]:
            engine.endings.restart_after_error(script_errors[0])
        if not can_go_on:
            self._loop.script.return_to_step()
            engine.endings.save_and_restart(LEFT_TOO_SOON)

    def _open_vacancy(self) -> None:
        """Agree on the state to go back to while a model-parallel group is incomplete, without resharding it.

        The survivors then wait for a replacement. If the script reaches no place at which one can join, the rest of
        that group leaves; if the job can't do without them, all workers restart or end.
        """
        engine = self._engine
        loop = self._loop
        vacancy = engine.vacancy
        self._is_installed = False
        self._drop_interrupted_work()
        own_report = {**self._report(), **vacancy.report()}
        reports = gather_json(loop.workers.group, own_report)
        if not have_snapshots(reports):
            self._begin_with_complete_groups()
        plan = engine.restorer.choose_state(reports, LOST_WITH_HOLDERS)
        can_wait = vacancy.can_wait(plan, reports)
        if not can_wait and vacancy.can_shrink(plan):
            vacancy.leave()
        if not (can_wait or any(report["has_trained"] for report in reports)):  # the snapshot may lack a checkpoint
            engine.endings.restart_from_checkpoint(vacancy.reason)

        self._snapshots.adopt((plan.version, plan.layout_epoch))
        vacancy.open(plan)
        engine.has_lost_member = True
        snapshot = self._snapshots.committed
        if snapshot is not None and (loop.status.step_is_abandoned or self._member.step != plan.version):
            adopt_position(loop, snapshot.unsharded)
            loop.status.weight_digests = Digests()
        self._return_to(plan.version, reports)
        if can_wait or all(report["is_ending"] for report in reports):
            return
        if loop.status.step_is_abandoned:
            loop.script.return_to_step()
        why = f"{vacancy.reason} outside of the script's steps"
        if all(report["awaits_new"] for report in reports):
            engine.endings.save_and_restart(why)
        loop.workers.waiting.end()
        engine.save_and_end(f"{why}, and no replacement is coming")

    def _begin_with_complete_groups(self) -> NoReturn:
        """Handle an incomplete group before the first snapshot: await a new worker, or let that group leave.

        Raises Unrecoverable if no group is complete.
        """
        engine = self._engine
        workers = self._loop.workers
        if workers.all_begin and not self._member.restart.checkpoint:
            self._loop.workers.waiting.await_view(NEEDS_FIRST_SHARDS)
        if not engine.placement.able_to_compute(workers.ids):
            raise Unrecoverable(f"{engine.vacancy.reason}. {self._member.checkpoints.advice()}")
        engine.vacancy.leave()
