"""A loop's part in a recovery: the members find out who has the state, and where to go on."""

from collections.abc import Mapping
from typing import Any

from elaswave.communicator.reports import gather_json
from elaswave.core.step import report_holders
from elaswave.errors import Unrecoverable
from elaswave.launch.worker.status import this_worker
from elaswave.run.event_fields import RecoveryFields
from elaswave.run.events import Phase
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.checkpoints.resume import start_training, try_folders
from elaswave.script.loop.membership.admission import Admission
from elaswave.script.loop.membership.regrouping import Regrouping


class Recovery:
    """Makes the members of a new view that have the state the active workers, and lets the others catch up."""

    def __init__(self, loop: CheckedLoop, regrouping: Regrouping, admission: Admission) -> None:
        """Prepare for recoveries, which use the parts that change the active workers and that admit new ones."""
        self._loop = loop
        self._member = loop.member
        self._workers = loop.workers
        self._regrouping = regrouping
        self._admission = admission

    def restore(self, times: dict[str, float]) -> RecoveryFields | None:
        """Find out which workers have the training state after a membership change, and resynchronize them. Collective.

        Returns the fields for the recovery's event, or None on a new member, which lacks the state. `times` gets the
        duration of this phase.
        """
        world = self._member.world()
        engine = self._loop.engine
        workers = self._workers
        workers.bytes_received = 0
        own_report = {
            "has_state": workers.has_state,
            "outlives_loss": engine.state_outlives_loss
            or self._member.training_index > 0,  # new workers begin only the first
            "agreements": workers.agreements,
            "main": self._loop.status.main_id,
            "layout": engine.layout(),
            **self._loop.ranks.report(),
            "checks": self._loop.checks.rechecks.referee.rulings_so_far(),
            "batches": sorted(self._loop.assignment.done),
        }
        with self._member.phase(Phase.RESTORE, times):
            reports = dict(zip(world.members, gather_json(world, own_report), strict=True))
            self._find_active(reports)
            self._continue_from_newest_agreement(reports)
            if workers.has_state:
                self._loop.ranks.recover([reports[worker_id] for worker_id in workers.ids])
                engine.redistribute_state(is_new_view=True)
                report_holders(self._member, workers.group)
        return self._admission.take_recovery_fields() if workers.has_state else None

    def _find_active(self, reports: Mapping[str, Any]) -> None:
        """Make the members with the state the active workers. If none has it, choose some to start the training."""
        workers = self._workers
        member = self._member
        loop = self._loop
        member.restart.follow_others()
        with_state = tuple(worker_id for worker_id, report in reports.items() if report["has_state"])
        workers.all_begin = not any(reports[worker_id]["outlives_loss"] for worker_id in with_state)
        has_trained = member.has_committed_step or (member.training_index and not with_state)
        if workers.all_begin and has_trained:
            raise Unrecoverable(f"every worker that held state is gone. {member.checkpoints.advice()}")
        active = loop.engine.initial_members(tuple(reports)) if workers.all_begin else with_state
        loop.engine.adopt_layout(reports[active[0]]["layout"])
        if workers.has_state:
            loop.ranks.adopt_newest([reports[worker_id] for worker_id in with_state])
        self._admission.note_members(reports)
        mains = [reports[worker_id]["main"] for worker_id in with_state]
        regrouping = self._regrouping
        regrouping.regroup(regrouping.in_order(active, regrouping.main_among(active, *mains)))
        if workers.all_begin:
            try_folders(loop, member.world())
            # Only the initial workers look for the checkpoint, but a refusal or an error may come in any worker.
            start = [start_training(loop), bool(this_worker.has_resumed)] if workers.has_state else [0, False]
            workers.loop_index, has_resumed = max(gather_json(member.world(), start))
            this_worker.note_origin(is_checkpoint=has_resumed)
        self._admission.share_lines()

    def _continue_from_newest_agreement(self, reports: Mapping[str, Any]) -> None:
        """Adopt the newest numbered barrier (agreement) that any worker has passed, and reassign unfinished batches.

        Such a barrier ends each gradient reduction. If a worker has missed the newest one, its batches belong to a
        finished reduction, and don't count for the present one.
        """
        workers = self._workers
        newest = max(report["agreements"] for report in reports.values())
        if workers.has_state:
            workers.agreements = newest
            furthest = max(workers.ids, key=lambda worker_id: reports[worker_id]["agreements"])
            self._loop.checks.rechecks.referee.adopt_rulings(reports[furthest]["checks"])
        batches = {
            worker_id: reports[worker_id]["batches"] if reports[worker_id]["agreements"] == newest else None
            for worker_id in workers.ids
        }
        self._regrouping.set_members(batches)
