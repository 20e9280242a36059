"""The places where all workers of a loop meet: at the start of a training, between two steps, and at the end."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn

from elaswave.communicator.inbox import PendingMessage
from elaswave.core.ending import exit_status, note_finished
from elaswave.core.joining import take_rank
from elaswave.core.step import change_members, exchange_reports
from elaswave.core.waiting import poll_peers
from elaswave.errors import Dismissed, Interrupted, LaunchError, PeerLost, WorkersDiffer
from elaswave.launch.worker.node_client import NodeClient
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.checkpoints import resume
from elaswave.script.loop.core import BetweenTrainings
from elaswave.script.loop.main_worker.main_restart import main_restart
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import leader
from elaswave.script.loop.membership.admission import Admission
from elaswave.script.loop.membership.recovery import Recovery
from elaswave.script.loop.membership.regrouping import Regrouping
from elaswave.script.loop.status import Stage
from elaswave.script.next_training import stay_in_job
from elaswave.state import states

NAMED_MAX = 3


class BoundaryReport(NamedTuple):
    """What a worker tells the others at a boundary. After the exchange, each field has the values of all workers."""

    is_hurried: Any
    are_new_members_ready: Any
    is_inspection_due: Any
    awaits_main: Any
    lacks_values: Any
    main_values: Any
    large_values: Any
    lost: Any
    ranks: Any


class Boundaries:
    """Runs the workers' meetings at the start and end of a training, and between steps, where members change.

    Attributes:
        regrouping: changes the active workers.
        admission: gives new members the journal and the state.
        recovery: finds out who has the state in a new view.
        is_one_ahead: the script is in a loop, so it comes to a boundary at which new workers join, unless it breaks
            out.
    """

    def __init__(self, loop: CheckedLoop, ready_signals: dict[str, PendingMessage]) -> None:
        """Set up the synchronization points before, between and after the steps, at which workers join or leave."""
        self._loop = loop
        self._member = loop.member
        self._workers = loop.workers
        self._status = loop.status
        self.regrouping = Regrouping(loop)
        self.admission = Admission(loop, self.regrouping, ready_signals)
        self.recovery = Recovery(loop, self.regrouping, self.admission)
        self.is_one_ahead = False
        self.begins_later_training = False  # the next loop begins a further training, from the first worker's state
        self._has_started_training = False
        self._awaits_main = False  # some worker has reported that the job waits for a new main worker
        self._had_news = False  # the last exchange of reports has told something that a worker must not miss

    # -- the start ---------------------------------------------------------------------------------------------

    def begin_training(self) -> None:
        """Join the job; or, if this script has trained before, begin the next training together with the others."""
        member = self._member
        workers = self._workers
        is_new_member = member.view is None
        take_rank(member)
        if is_new_member:
            workers.recover("start")
        elif workers.has_state:
            self.regrouping.set_members(dict.fromkeys(workers.ids))
            try:
                workers.loop_index = workers.run_together(self._meet_for_training)
            except Dismissed:
                raise LaunchError(
                    f"other workers have ended their scripts, and that of rank {member.rank} begins training "
                    f"{member.training_index + 1}: the number of trainings must be the same on every worker"
                ) from None
            self.begins_later_training = self._loop.engine.computes_alone

    def _meet_for_training(self) -> int:
        """Synchronize the workers for a script's second or later training, and return its starting loop's index.

        Raises WorkersDiffer if they begin it with different values.
        """
        loop = self._loop
        workers = self._workers
        training = f"training {self._member.training_index + 1}"
        self._start_training()
        rows = workers.gather(
            f"begins {training}",
            [workers.loop_index, self._member.identity, bool(loop.checkpointing.inherited_script_state)],
        )
        loop_index, first_identity, is_resumed = rows[0]  # the first worker decides
        for _, identity, _ in rows:
            if names := [name for name, value in first_identity.items() if identity.get(name) != value]:
                why = "workers begin it with different values; start every worker with the same"
                raise WorkersDiffer(", ".join(names[:NAMED_MAX]), training, why)
        if is_resumed:
            inherited = states.broadcast(
                workers.group, loop.checkpointing.inherited_script_state if workers.is_first else None, 0
            )
            resume.inherit_script_state(loop, inherited)
        if not loop.engine.computes_alone:
            self.regrouping.make_groups()  # without new members, which may still replay an earlier training
            workers.group.barrier()
            loop.engine.redistribute_state(is_new_view=True)
        return loop_index

    def _start_training(self) -> None:
        """Start the training from a checkpoint or from the script's state.

        Only the first worker does so, or all together if each has its own shard of the model.
        """
        if not self._loop.engine.computes_alone or (self._workers.is_first and not self._has_started_training):
            resume.try_folders(self._loop, None if self._loop.engine.computes_alone else self._workers.group)
            self._workers.loop_index = resume.start_training(self._loop)
            self._has_started_training = True

    def begin_loop(self, begin: Callable[[], None]) -> None:
        """Call `begin`, which sets the state that a loop starts with.

        In a later training of an unsharded model only the first worker calls it, and the others get its state.
        """
        if not self.begins_later_training:
            begin()
            return
        workers = self._workers
        engine = self._loop.engine
        referee = self._loop.checks.rechecks.referee
        has_begun = False

        def begin_and_send() -> None:
            """Begin the loop on the first worker, once, and broadcast its state. It is repeated after a failure."""
            nonlocal has_begun
            if workers.is_first and not has_begun:
                self._start_training()
                begin()
                has_begun = True  # only now, as a loss in between lets it begin again
            own_states = [engine.state_to_send(), referee.state()] if workers.is_first else None
            sent, checks = states.broadcast(workers.group, own_states, 0)
            if not workers.is_first:
                engine.adopt_state(sent)
                referee.join(checks, is_late=False)

        workers.run_together(begin_and_send)
        self.begins_later_training = False

    # -- between two steps -------------------------------------------------------------------------------------

    def between_steps(self) -> None:
        """Let members leave and join, until all agree on who computes the next step."""
        self.is_one_ahead = True
        if self._loop.ranks.enter_awaited_step():
            self.admission.report_arrival()
            return
        self._status.stage = Stage.BETWEEN_STEPS
        self._until_agreed("continues", self._change_members)
        self._status.stage = Stage.SCRIPT
        if self._loop.checkpointing.is_owed:
            self._loop.checkpointing.save_step()

    def after_steps(self) -> None:
        """Wait after a loop's last step for the replacement workers that the following code needs.

        That code needs a main worker and complete model-parallel groups, too.
        """
        loop = self._loop

        def decide(are_new_members_ready: bool) -> bool:
            must_wait = self._awaits_main or loop.engine.has_incomplete_group
            return self._change_members(are_new_members_ready) if must_wait else loop.engine.agree()

        self.is_one_ahead = not loop.data.epochs.ends_with_data  # a new worker must know that the loop is over
        has_main = self._member.view is not None and self._member.view.main
        if self.is_one_ahead and loop.ranks.size > 1:
            self.between_steps()
        elif self.is_one_ahead and (has_main or loop.assignment.partners > 1):
            self._until_agreed("continues", decide, is_last=True)
        self.is_one_ahead = False

    def _until_agreed(self, activity: str, decide: Callable[[bool], bool], *, is_last: bool = False) -> None:
        """Exchange the workers' reports and call `decide`, again and again until that returns true. Collective.

        Args:
            activity: what this worker does, for the error if the others are elsewhere in their scripts.
            decide: gets whether all new members are ready to join, and returns whether the workers can go on.
            is_last: this follows the last step of a loop.
        """
        while True:
            self._loop.ranks.before_meeting()
            try:
                self._loop.engine.redistribute_state(is_new_view=False)
                self.admission.report_arrival()
                if self._loop.engine.is_step_under_way or decide(self._exchange_reports(activity)):
                    return
            except PeerLost:
                if self._have_others_gone_on(is_last=is_last):
                    return

    def _have_others_gone_on(self, *, is_last: bool) -> bool:
        """Recover from a failure in an exchange, and return whether others have completed it and found nothing to do.

        With a sharded model they abandon their next step and repeat the exchange, unless this was the loop's last step.
        """
        loop = self._loop
        agreements_before = self._workers.agreements
        self._workers.recover()
        if not (loop.engine.computes_alone or is_last) or self._workers.agreements == agreements_before:
            return False
        loop.script.main_values.learn({})  # the others went on, so the main worker had no changed values to send
        return True

    def _exchange_reports(self, activity: str) -> bool:
        """All-gather the workers' status between two steps, act on it, and return whether all new workers can join.

        The reports carry snapshots of each rank's script variables, the main worker's changed values, and whether to
        scan the script for steps that a replay can skip (an inspection). Collective; raises PeerLost.
        """
        loop = self._loop
        workers = self._workers
        topic = f"{activity} after step {self._member.step}"
        if workers.loop_index:
            topic += f" in training loop {workers.loop_index + 1}"
        # In a repeated step, the variables are put forward after that step.
        has_own_values = self._status.is_between_steps and not loop.status.is_recomputing
        of_main = loop.script.main_values
        changed_values = {} if loop.status.is_recomputing else of_main.report(is_last=self._member.client.is_leaving)
        if is_main := loop.status.main_id == workers.own_id:
            of_main.note_unreported()
        awaits_main = main_tasks.awaits_successor(loop)
        needs_ranks = awaits_main or loop.ranks.sharded.size
        is_hurried = loop.engine.is_repeating_step and not needs_ranks
        are_ready = not is_hurried and self.admission.are_all_ready()
        own_report = BoundaryReport(
            is_hurried=is_hurried,
            are_new_members_ready=are_ready,
            is_inspection_due=loop.replayed.inspector.is_due(),
            awaits_main=awaits_main,
            lacks_values=self.admission.lacks_values,
            ranks=loop.ranks.report_at_boundary(has_own_values=has_own_values),
            main_values=is_main and changed_values,
            large_values=self._large_values() if has_own_values and len(workers.ids) > 1 else [],
            lost=loop.script.losses.report(),
        )
        reports = exchange_reports(self._member, workers.group, own_report, partial(workers.exchange, topic)).rows
        of_all = BoundaryReport._make(zip(*reports, strict=True))
        has_evaluated = loop.ranks.learn(of_all.ranks)
        self._awaits_main = any(of_all.awaits_main)
        values_of_main = of_all.main_values[workers.ids.index(loop.status.main_id)]
        of_main.learn(values_of_main)
        if any(of_all.lacks_values):
            self.admission.pass_values(of_all.lacks_values)
            self.admission.lacks_values = False
        loop.script.losses.review(of_all.lost)
        if has_own_values:
            loop.ranks.review(of_all.ranks)
        if loop.script.large_values.review(of_all.large_values, partial(workers.gather, "compares large variables")):
            return self._exchange_reports(activity)
        loop.checks.rechecks.is_hurried = any(of_all.is_hurried)
        if loop.checks.rechecks.is_hurried:
            self._member.agree_on_epoch(self._member.entered_epoch)
        are_all_ready = all(of_all.are_new_members_ready)
        # New members skip the steps up to this inspection.
        must_inspect = any(of_all.is_inspection_due) or (are_all_ready and self._has_new_members)
        self._had_news = must_inspect or bool(values_of_main) or has_evaluated
        if self._awaits_main or not self._status.is_between_steps:
            loop.engine.wait_for_pending_step()
        if has_evaluated:
            loop.checks.comparison.follow_evaluation()
        if must_inspect:
            loop.ranks.before_inspection()
            loop.replayed.inspector.inspect()
        return are_all_ready

    def _large_values(self) -> list[list[str]]:
        ranks = self._loop.ranks
        return self._loop.script.large_values.report(has_ranks=bool(ranks.are_several or ranks.sharded.size))

    @property
    def _has_new_members(self) -> bool:
        """Whether some members lack the state and could be admitted."""
        admissible = self._loop.ranks.admissible(self._member.world().members)
        return not {*self._workers.ids}.issuperset(self._loop.engine.able_to_compute(admissible))

    def _change_members(self, are_new_members_ready: bool) -> bool:
        """Apply one pending membership change between steps, as when a worker leaves or joins, or poll for one.

        Returns True if none was pending, and all workers agree on that.
        """
        member = self._member
        workers = self._workers
        engine = self._loop.engine
        if are_new_members_ready and workers.is_first and len(workers.ids) < member.world().size:
            member.communicator.announce_progress()  # workers beyond the script's ranks may wait while it trains
        staying = tuple(worker_id for worker_id in workers.ids if worker_id not in member.leaving.leavers)
        if staying and (complete_handover := engine.hand_over(staying)) is not None:
            if workers.agree():
                complete_handover()
        elif change_members(member):
            if member.has_left:
                self._end_script()
        elif are_new_members_ready and self._has_new_members:
            self.admission.welcome()
        elif self._awaits_main:
            main_restart.between_steps(self._loop)
            if self._loop.is_main:
                leader.invite(member)
            poll_peers(self._member)
        elif engine.must_wait_for_workers() or self._awaits_ranks():
            poll_peers(self._member)
        elif self._had_news:
            return engine.agree()
        else:
            workers.count_agreement()  # whoever was interrupted in the exchange learns its outcome from the count
            return True
        return False

    def _awaits_ranks(self) -> bool:
        """Return whether the job must go on waiting for the replacements of failed ranks, or else end that wait."""
        if not (must_wait := self._loop.ranks.must_wait()):
            self._workers.waiting.end()
        return must_wait

    def _end_script(self) -> NoReturn:
        """End the script of a worker that has left the job.

        If Ctrl-C has stopped the job, this raises Interrupted, so that the script may still save its unsharded model.
        """
        member = self._member
        if member.leaving.has_job_stopped and member.client.is_interrupted and self._loop.engine.computes_alone:
            member.set_finished(True)
            raise Interrupted(exit_status(member))
        sys.exit(exit_status(member))

    # -- the end -----------------------------------------------------------------------------------------------

    def end_training(self, *, is_early: bool) -> None:
        """End the training together with all other workers, after a last checkpoint.

        `is_early`: the script has left its loop before the last step.
        """
        member = self._member
        with suppress(Dismissed):  # the others have finished and left already
            self._until_agreed("has ended its training", self._save_last)
        self._loop.ranks.end_training()
        if isinstance(member.client, NodeClient):
            self.stay_for_next_training()
        else:
            member.client.finish()
        note_finished(member, is_early=is_early)

    def _save_last(self, _: bool) -> bool:
        """Write the training's last checkpoint, and return whether no member has failed before all were done.

        If the job still lacks its main worker, it may restart first. This is a `decide` for `_until_agreed`.
        """
        if self._awaits_main:
            main_restart.between_steps(self._loop)
        self._loop.ranks.keep_last_step()
        self._loop.checkpointing.save_last()
        return self._workers.agree()

    def stay_for_next_training(self) -> None:
        """Keep this process in the job after its training has ended, as a further one may follow."""
        loop = self._loop
        workers = self._workers
        between_trainings = BetweenTrainings(
            replay=loop.replay,
            changes=loop.script.changes,
            known_workers=workers.as_known_workers(),
            ready_signals=self.admission.ready_signals,
        )
        stay_in_job(self._member, between_trainings, (loop.status.main_id, *workers.ids), has_state=workers.has_state)
