"""How the survivors wait for a missing rank, or give it up.

The survivors go on until they need the failed rank: at a collective, at the end of a step's batches, at an evaluation
of a framework's loop, where rank 0 is to save, or before the next step. `top` and the report show the wait. If
the job has gathered too much since the safe point, it goes on as without a replacement.

In a framework's loop, a replacement can't reach the survivors in two rare steps. They finish such a step as a
job that has shrunk, and say so:

- An optimizer, such as LBFGS, has called its closure before in that step.
- The script has hooks between batches, and has changed the weights since the last step.
"""

import math
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from operator import itemgetter
from typing import Any, NoReturn

from elaswave.base.log import worker_log
from elaswave.communicator.reports import gather_json
from elaswave.core.ending import exit_status, let_leave
from elaswave.core.waiting import WaitStatus, poll_peers, wait_alone
from elaswave.core.wrong_results import note_left_out
from elaswave.errors import PeerLost
from elaswave.integrations.ranks.catch_up import RankCatchUp
from elaswave.integrations.ranks.collectives.batch_collectives import BatchCollectives
from elaswave.integrations.ranks.mapping import Mode, RankMap
from elaswave.integrations.ranks.missing_rank import Remedy, choose_remedy
from elaswave.integrations.ranks.own_values import OwnValues
from elaswave.integrations.ranks.rank_snapshots import RankSnapshots
from elaswave.integrations.ranks.sharded_ranks import ShardedRanks
from elaswave.integrations.ranks.step_copies import StepCopies
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_restart import error_of, main_restart
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import leader
from elaswave.script.replay.replay import ReplayKind
from elaswave.state import states

ADMISSION_S = 0.5
DIVIDED = "a collective needs its part of an evaluation"
UNLOGGED = "the results of the last collectives were too large to be kept for a replacement"
FURTHER_PASS = "a replacement can't join an optimizer that has called its closure before in this step"
OTHER_WEIGHTS = "hooks have changed the weights in this step, which a replacement would do once more"
LEFT_OUT = "what only the main worker does after step {step} is left out, as its replacement has failed, too"
IMITATED = (
    "the job goes on without {ranks}, as {why}. Until all ranks are back, the other workers compute their "
    "batches{evaluations}; see docs/replacements.md#without-a-replacement"
)


class _RankMissing(BaseException):
    """Ends an evaluation that has lost a rank; no handler of the script may take it for an error."""


class WaitingRanks(RankMap):
    """The ranks with their parts. It makes the survivors wait for a missing rank, or give it up.

    Attributes:
        own_values: captures this rank's variables; `snapshots` leaves them with its neighbours.
        collectives: answers the collectives in batches.
        step_copies: keeps gradients and weights for a replacement, whose side is `catch_up`.
        has_evaluated: the ranks have each evaluated their share since the last step began.
        lost_changes: what a last checkpoint lacks of the ranks that were given up, as a clause of a message.
    """

    def __init__(self, loop: Loop) -> None:
        """Create the parts that let a rank outlive its worker, and listen for the loop's recoveries and waits."""
        super().__init__(loop)
        script = loop.script
        self.own_values = OwnValues(script.roots, script.kept_ids, lambda: script.held_by_framework)
        self.snapshots = RankSnapshots(loop, self, self.own_values)
        self.collectives = BatchCollectives(loop, self)
        self.step_copies = StepCopies(loop, self.snapshots)
        self.catch_up = RankCatchUp(loop, self.own_values, self.snapshots, self.step_copies, self.collectives)
        self.has_evaluated = False
        self.lost_changes = ""
        self._why_imitated = ""
        self._stands_in = False  # this worker does the main worker's tasks, as the replacement is late
        self._has_left_task = False  # this worker has skipped such a task, counting on the replacement
        self._is_evaluating = False
        loop.workers.after_recovery = self._after_recovery
        loop.workers.waiting.on_review = self._restart_for_main

    @cached_property
    def sharded(self) -> ShardedRanks:
        return ShardedRanks(self._loop, self, self.snapshots)

    # -- who is there ------------------------------------------------------------------------------------------

    @property
    def awaits_main(self) -> bool:
        return 0 in self.missing and self._are_coming and not self._stands_in

    def admissible(self, worker_ids: Sequence[str]) -> list[str]:
        """Return those of these workers that are active, or may join.

        With more workers than ranks, a worker would no longer be exactly one rank, which not every script allows.
        """
        with_state = self._loop.workers.ids
        if self.sharded.size and self.why_unshrinkable:
            return sorted(worker_ids, key=lambda worker_id: worker_id not in with_state)[: self.sharded.size]
        needs_ranks = self.why_unshrinkable or self.steering.why_unshrinkable or self.collectives.are_called
        if not (self.are_real and (self.is_waiting or needs_ranks)):
            return [*worker_ids]
        wanted = {*range(self.size)} - {*map(self.rank_of, with_state)}
        return [worker_id for worker_id in worker_ids if worker_id in with_state or self.rank_of(worker_id) in wanted]

    # -- real or imitated --------------------------------------------------------------------------------------

    def choose_mode(self) -> None:
        """Let each worker be exactly one rank (real ranks) if all ranks have a worker; otherwise emulate the ranks.

        Several ranks are real only if the journal for replays is recorded. This is called between two steps, where all
        workers know the same members.
        """
        loop = self._loop
        view = loop.member.view
        if not self.size or view is None:
            return
        ranks = view.ranks_by_worker()
        present = sorted(ranks[worker_id] for worker_id in loop.workers.ids) if self.size > 1 else [0]
        is_complete = len(loop.workers.ids) == self.size and present == [*range(self.size)]
        self._switch(
            ranks[loop.status.main_id] if is_complete and (self.size == 1 or loop.replay.is_recorded) else None
        )

    def _switch(self, main_rank: int | None) -> None:
        """Make the ranks real, with the view's `main_rank` as the script's rank 0; or with None, imitate them."""
        if main_rank != self.mode.main_rank:
            self.adopt_mode(self.mode.version + 1, main_rank)

    def adopt_mode(self, version: int, main_rank: int | None) -> None:
        """Switch between one worker per rank and emulated ranks, if this `Mode` is newer than the present one.

        The batches of a step that is under way must then be computed again.
        """
        if version <= self.mode.version:
            return
        self.mode = Mode(version, main_rank)
        self.is_pass_void = self._loop.status.is_computing
        self._loop.gradients.is_determinism_checked = False
        self.snapshots.forget()

    def begin_evaluation(self) -> None:
        """Record that an evaluation begins, of which each rank does its own part."""
        self.has_evaluated = True
        self.catch_up.before_evaluation()

    def logged_norm(self, call_site: str, computed: Any) -> Any:
        """Log a `computed` norm of the gradients, and return it; a replacement gets the survivors' from that log."""
        if self.catch_up.is_past_safe_point:
            return self.catch_up.take_norm(call_site, computed)
        if self.are_several and not self._loop.replay.is_on:
            self.snapshots.note_norm(call_site, computed)
        return computed

    # -- places that need all ranks ----------------------------------------------------------------------------

    def evaluate(self, work: Callable[[], Any], undo: Callable[[], None]) -> Any:
        """Run a framework's evaluation, snapshot each rank's variables at its end, and return its result.

        If a rank fails in it, the others restore the script's variables, wait for the replacement, and all begin again.
        `undo` restores the framework's own objects before that wait, as the replacement gets their state.
        """
        loop = self._loop
        workers = loop.workers
        num_before = loop.status.num_evaluations
        while True:
            self.wait()
            if not self.are_several:
                return work()
            loop.script.snapshot_before_step()
            result = None
            agreements_before_end = math.inf
            try:
                self._is_evaluating = True
                result = work()
                agreements_before_end = workers.agreements
                workers.run_together(self.snapshots.exchange_after_evaluation)
            except _RankMissing:
                pass  # it counts all the same if another worker has got past its end
            finally:
                self._is_evaluating = False
            counts = workers.agreements > agreements_before_end
            loop.script.end_step(is_offered_again=not counts)
            if counts:
                self.snapshots.commit()
                return result
            undo()
            loop.status.num_evaluations = num_before

    def _after_recovery(self) -> None:
        """Leave the present `evaluate`, if the recovery has found a rank missing."""
        if self._is_evaluating and self.missing:
            self._is_evaluating = False
            raise _RankMissing

    @contextmanager
    def noting_shrinking(self) -> Generator[None]:
        """Record in the journal if the job shrinks in this context, whose wait for failed ranks is unrecorded."""
        were_real = self.are_several
        yield
        if were_real and not self.are_real:
            self._loop.replay.record(ReplayKind.SHRINKING)

    def meet(self, work: Callable[[], Any]) -> Any:
        """Run a collective outside of batches with all ranks, and return its result; None if the job has shrunk.

        It waits for missing ranks, and is repeated after a failure.
        """
        workers = self._loop.workers
        while True:
            self.wait(is_in_collective=True)
            if not self.are_real:
                return None
            try:
                result = work()
            except PeerLost:
                workers.recover()
                continue
            if workers.agree():
                self.snapshots.note_result(result)
                return result

    # -- a rank is missing -------------------------------------------------------------------------------------

    def report(self) -> dict[str, Any]:
        """Return this worker's rank mode, snapshot number and collective results, for the others in a recovery."""
        point = self.snapshots.point
        return {
            "ranks": [*self.mode],
            "safe_point": point and point.serial,
            "collectives": self.collectives.state(),
            "results": len(self.collectives.log()),
        }

    def adopt_newest(self, reports: Sequence[Mapping[str, Any]]) -> None:
        self.adopt_mode(*max((report["ranks"] for report in reports), key=itemgetter(0)))

    def recover(self, reports: Sequence[Mapping[str, Any]]) -> None:
        """Bring all survivors to the newest variable snapshot, and the longest log of collective results, that any has.

        `reports` has the `report` of each after a failure. Raises PeerLost.
        """
        loop = self._loop
        self.collectives.recover([report["collectives"] for report in reports])
        if not self.are_several:
            return
        if loop.status.is_computing and loop.status.open_batch is not None:
            loop.gradients.open().discard_overlapped()
        self.snapshots.recover([report["safe_point"] for report in reports])
        newest = max(report["agreements"] for report in reports)
        lengths = [report["results"] if report["agreements"] == newest else 0 for report in reports]
        if min(lengths) < max(lengths):
            group = loop.workers.group
            source = lengths.index(max(lengths))
            own_log = self.collectives.log() if group.rank == source else None
            self.collectives.adopt_log(states.broadcast(group, own_log, source, loop.member.device))

    def wait(self, *, is_in_collective: bool = False) -> None:
        """Block until all failed ranks are replaced, or the job decides to go on without them.

        Within a step's batches, survivors may wait at different collectives. Anywhere else all are at the same place.
        """
        if not self.missing:
            return
        loop = self._loop
        obstacle = self._why_unreachable()
        self.is_waiting = True
        try:
            with loop.replay.unrecorded():
                while self.missing:
                    try:
                        self._wait_one_round(obstacle, is_in_collective=is_in_collective)
                    except PeerLost:
                        loop.workers.recover()
        finally:
            self.is_waiting = False
            self._stands_in = False
            self._has_left_task = False
            loop.workers.waiting.end()

    def _why_unreachable(self) -> str:
        """Return why a failed rank's replacement can't catch up to this place in the script; empty if it can."""
        loop = self._loop
        step = loop.status.present_step
        if self.snapshots.results is None:
            return UNLOGGED
        if not (loop.status.kind.is_of_framework and loop.status.is_computing and step is not None):
            return ""
        if step.passes > 1:
            return FURTHER_PASS
        is_changed = self.has_round_hooks and loop.status.weights_digest not in ("", f"{loop.kept.digest():016x}")
        return OTHER_WEIGHTS if is_changed else ""

    def wait_for_main(self) -> None:
        """Make the leading survivor wait until rank 0's replacement is a member, or else do rank 0's work itself.

        The script has asked `is_main`. The survivor can't come back to this line, so it must know now who does the
        work.
        """
        loop = self._loop

        def is_answered() -> bool:
            if not (loop.is_main and self.awaits_main):
                return True
            has_come = 0 in map(self._swapped, loop.member.client.newest_view.ranks())
            self._has_left_task |= has_come
            return has_come

        def pause() -> None:
            try:
                self._let_successor_join()
            except PeerLost:
                loop.workers.recover()

        self._stands_in |= not wait_alone(loop.member, is_answered, pause, loop.workers.waiting.limit_s)

    def _let_successor_join(self) -> None:
        """Invite the main worker's successor to join, if this worker leads and one is awaited; then poll briefly."""
        loop = self._loop
        if main_tasks.awaits_successor(loop) and loop.is_main:
            leader.invite(loop.member)
        poll_peers(loop.member)

    def _restart_for_main(self, review: WaitStatus) -> None:
        """Restart all workers if rank 0 has failed before the optimizer's step, and no replacement of it can join.

        So none of that rank's work is left out. `review` is the present state of the wait. Collective.
        """
        loop = self._loop
        if not self.is_waiting or 0 not in self.missing:
            return
        client = loop.member.client
        view = client.newest_view
        # A node retires the rank a moment before the view says that it starts no successor.
        is_given_up = bool(review.why_over) and view.successor is not None and view.successor.replaces == view.main
        is_due = main_restart.is_due(loop) or (is_given_up and main_restart.has_skipped_setup and not client.is_leaving)
        needs_all = self.why_unshrinkable or self.steering.why_unshrinkable
        is_due = is_due and not (needs_all and review.why_over)
        if all(gather_json(loop.workers.group, is_due and loop.status.is_computing and not loop.has_updated_in_step)):
            self.snapshots.collect_through_group(at_safe_point=True)
            caveat = loop.checkpointing.late_refusal.close_open_step()
            with suppress(PeerLost):
                main_restart.restart(loop, caveat)
            raise error_of(loop, caveat)  # the pass is undone, and can't go on

    def _wait_one_round(self, obstacle: str, *, is_in_collective: bool) -> None:
        """Do one iteration of the wait for failed ranks: give up, change members, admit replacements, or poll.

        `obstacle` is the result of `_why_unreachable`.
        """
        loop = self._loop
        member = loop.member
        ranks = f"rank {', '.join(map(str, self.missing))}"
        review = loop.workers.waiting.review(f"the script needs {ranks}", is_coming=self._are_coming)
        own_reasons = [obstacle, self._scale_down_blocker(review.is_stopped, is_in_collective=is_in_collective)]
        obstacle, why_needed = map(max, zip(*loop.workers.gather("waits for ranks", own_reasons), strict=True))
        remedy = choose_remedy(
            is_coming=not review.why_over, can_wait=not obstacle, can_restart=False, can_shrink=not why_needed
        )
        if remedy is not Remedy.WAIT:
            self._give_up(remedy, ranks, review.why_over or obstacle, why_needed, is_stopped=review.is_stopped)
        elif (view := member.views.at_boundary(review.newest_epoch)) is not None:
            loop.workers.recover(view.reason, view)
        elif len(self.admissible(member.world().members)) == self.size:
            if not loop.boundaries.admission.welcome_within(ADMISSION_S):  # they have not finished their replay
                poll_peers(member)
        else:
            self._let_successor_join()

    def _scale_down_blocker(self, is_stopped: bool, *, is_in_collective: bool) -> str:
        """Return what prevents training on with fewer ranks from here; empty if nothing does.

        Args:
            is_stopped: the job has been told to stop.
            is_in_collective: the script waits in a collective outside of batches.
        """
        loop = self._loop
        status = loop.status
        # A framework's counters are those of a step's end only between steps, and in a pass.
        if loop.status.kind.is_of_framework and not (status.is_computing or status.is_between_steps):
            return ""
        if is_in_collective and self.has_evaluated:
            return DIVIDED
        if status.is_computing:
            return str(self.why_unshrinkable or self.steering.finding)
        return "" if is_stopped or status.is_ending else self.steering.finding

    def _give_up(self, remedy: Remedy, ranks: str, why: str, why_needed: str, *, is_stopped: bool) -> None:
        """Stop waiting for failed ranks: shrink and let the survivors emulate them, or save and end. Collective.

        Args:
            remedy: which of the two.
            ranks: the missing ranks, as text for messages.
            why: the reason why the wait is over.
            why_needed: the reason why the job can't shrink, if it can't.
            is_stopped: the job has been told to stop.
        """
        loop = self._loop
        lacking = f"the job lacks {ranks}, as {why}"
        is_own_loop = not loop.status.kind.is_of_framework
        self.snapshots.collect_through_group(at_safe_point=True)
        self.lost_changes = self.snapshots.describe_lost_changes()
        if self._has_left_task:
            note_left_out(LEFT_OUT.format(step=loop.member.step + loop.status.is_in_step))
        needs_all = remedy is Remedy.END or (is_own_loop and self.collectives.are_called)
        if is_stopped and loop.status.is_computing and needs_all:
            self._stop()
        if remedy is Remedy.END:
            loop.engine.save_and_end(f"{lacking}, and {why_needed}")
        if not (is_own_loop or loop.status.is_between_steps):  # the step goes on, and a checkpoint would be of its end
            self.snapshots.for_checkpoint = {}
        self._why_imitated = lacking
        if loop.status.is_computing:
            self.steering.note_shared_batches()
        if loop.workers.is_first and not is_stopped and not (loop.status.is_ending or self.why_unshrinkable):
            evaluations = ", and evaluations see all batches" if is_own_loop else ""
            worker_log.warning(IMITATED.format(ranks=ranks, why=why, evaluations=evaluations))
        self._switch(None)

    def _stop(self) -> NoReturn:
        """Exit with the previous step as the last, from within a step whose batches can't be finished."""
        loop = self._loop
        loop.buffers.end_batch(None)
        loop.status.present_step = None
        let_leave(loop.member, loop.workers.ids)
        sys.exit(exit_status(loop.member))
