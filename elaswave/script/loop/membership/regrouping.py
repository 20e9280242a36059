"""Who has the state of a loop in a new view, in which order, and who of them is the main worker."""

from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from elaswave.communicator.channel import GroupSpec
from elaswave.core.collective_backend import gather_json
from elaswave.core.member_core import WORLD
from elaswave.core.step import report_holders
from elaswave.errors import Unrecoverable
from elaswave.launch import write_sandbox
from elaswave.launch.worker.status import this_worker
from elaswave.run.event_fields import RecoveryFields
from elaswave.run.events import Phase
from elaswave.script.loop.checkpoints.saver import start_training, try_folders
from elaswave.script.loop.membership.workers import ACTIVE

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop


class Regrouping:
    """Changes the `ActiveWorkers`, and lets the parts of the loop follow."""

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._member = loop.member
        self._workers = loop.workers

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
        return self.take_recovery_fields() if workers.has_state else None

    def take_recovery_fields(self) -> RecoveryFields:
        """Return the fields for the event of a recovery, and count this worker's arrival as reported."""
        self._loop.boundaries.admission.is_unreported = False
        return {"recomputed": 0, "recomputed_share": 0.0, "bytes_moved": self._workers.bytes_received}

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
            loop.ranks.adopt_mode(*max((reports[worker_id]["ranks"] for worker_id in with_state), key=itemgetter(0)))
        loop.boundaries.admission.note_members(reports)
        mains = [reports[worker_id]["main"] for worker_id in with_state]
        self.regroup(self.in_order(active, self.main_among(active, *mains)))
        if workers.all_begin:
            try_folders(loop, member.world())
            # Only the initial workers look for the checkpoint, but a refusal or an error may come in any worker.
            start = [start_training(loop), bool(this_worker.has_resumed)] if workers.has_state else [0, False]
            workers.loop_index, has_resumed = max(gather_json(member.world(), start))
            this_worker.note_origin(is_checkpoint=has_resumed)
        loop.boundaries.admission.share_lines()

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
        self.set_members(batches)

    def regroup(self, worker_ids: tuple[str, ...]) -> None:
        """Make these members the ones that have the state, and form their groups. All members call this."""
        workers = self._workers
        workers.ids = worker_ids
        workers.has_state = workers.own_id in worker_ids
        self._member.liveness.note_holders(worker_ids)
        this_worker.is_catching_up = not workers.has_state
        self.make_groups()
        self._loop.boundaries.admission.ready_signals = {}
        self._member.world().barrier()

    def make_groups(self) -> None:
        """Form the group of all members, that of the active ones, and those that the engine needs.

        They can be used after a barrier.
        """
        groups = {WORLD: GroupSpec(self._member.world().members)}
        if self._workers.has_state:
            groups |= {ACTIVE: GroupSpec(self._workers.ids), **self._loop.engine.subgroups(self._workers.ids)}
        self._member.communicator.regroup(groups)

    # -- their order, and the main worker ----------------------------------------------------------------------

    def set_members(self, batches_done: Mapping[str, Any]) -> None:
        """Redistribute the open batches among these members, and choose the main worker.

        `batches_done` has, by worker id, the batches of the pass that each has computed; None counts as none.
        """
        self._loop.assignment.redistribute(batches_done)
        self.choose_main()

    def choose_main(self) -> None:
        """Choose the main worker among the members with the state, which may have changed.

        If the role passes to this worker, it takes over the logs and the trackers.
        """
        loop = self._loop
        before = loop.status.main_id
        membership = self._member.interim_membership
        was_in_last_training = membership is not None and membership.has_state
        begins_later_training = not before and was_in_last_training
        earlier_mains = membership.successors if membership is not None and begins_later_training else (before,)
        loop.status.main_id = self.main_among(self._workers.ids, *earlier_mains)
        if before not in ("", loop.status.main_id) and loop.is_main:
            write_sandbox.move_to_ends()
            loop.reports.trackers.take_over()

    def main_among(self, worker_ids: Sequence[str], *earlier_mains: str) -> str:
        """Return the id of the main worker among these workers.

        It is the one that has run the script's `if is_main:` setup; otherwise rank 0 if each worker is or will be one
        rank, the one that is the main worker already, or the first.
        """
        member = self._member
        ranks = self._loop.ranks
        # Before the first training, each worker may have done the work of the rank that it was started as.
        if ranks.are_several or (ranks.are_awaited_for_start and not member.training_index):
            earlier_mains = *(worker_id for worker_id in worker_ids if ranks.rank_of(worker_id) == 0), *earlier_mains
        candidates = [*earlier_mains, *worker_ids]
        if member.view is not None and (partners := self._loop.assignment.partners) > 1:
            by_worker = member.view.ranks_by_worker()  # only the first of a model-parallel group can be torch's rank 0
            candidates.sort(key=lambda worker_id: bool(by_worker.get(worker_id, 0) % partners))
        return next(filter(worker_ids.__contains__, (member.view.main if member.view else "", *candidates)))

    def in_order(self, worker_ids: Sequence[str], main_id: str) -> tuple[str, ...]:
        """Return the workers by rank, but with the main one first where torch has these workers as its group.

        Libraries save on torch's rank 0. So the main worker changes places with the first one, each with its partners;
        all others stay beside their neighbours.
        """
        view = self._member.view
        if view is None or self._loop.engine.computes_alone:
            return tuple(worker_ids)
        partners = self._loop.assignment.partners
        ranks = view.ranks_by_worker()
        teams = {worker_id: ranks.get(worker_id, 0) // partners for worker_id in worker_ids}
        first = teams[worker_ids[0]]
        of_main = teams.get(main_id, first)
        swapped = {first: of_main, of_main: first}
        return tuple(sorted(worker_ids, key=lambda worker_id: swapped.get(teams[worker_id], teams[worker_id])))
