"""Graceful exits for every engine: single members leave, or all end the job together.

After a `break`, all workers stop at the last committed step, and the code after the loop runs with the trained weights.
It doesn't run on workers that have left early, or on unused spares. Outside CPython, the job ends only with its `with`
block.
"""

import dis
import math
import os
import sys
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import NoReturn

from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.base.topology import View, covered_by_snapshots
from elaswave.communicator.group import Group
from elaswave.config import ENDLESS
from elaswave.core.client import SoloClient
from elaswave.core.member import Member
from elaswave.core.recovery import recover
from elaswave.core.standstill import TOLD_TO_STOP, Standstill, Way, choose_way
from elaswave.core.waiting import ReplacementWait, poll_views, show_progress, view_to_go_on
from elaswave.core.wrong_results import LEFT_OUT_FILE
from elaswave.errors import Damaged, Dismissed, Fenced, LaunchError, PeerLost, is_failure
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.launch.command import Command
from elaswave.launch.worker import exit_report
from elaswave.launch.worker.status import failures_at_exit, this_worker
from elaswave.run.event_fields import Left, Stopped
from elaswave.run.events import BY_SCRIPT

LOOP_EXIT = Patch(
    name="loop-exit",
    reads=("types:FrameType.f_lasti",),
    reason="Only the instruction that a frame is at tells a `break` out of `job.steps` from an error.",
    tested="python",
    switch="Write your own loop inside `with ew.join() as job:`. For pipeline stages, don't `break`.",
)

_DROPS_ITERATOR = frozenset({"POP_TOP", "POP_ITER"})


# -- some members leave ----------------------------------------------------------------------------------------


def let_leave(member: Member, leaving: Collection[str], *, replaced: bool = False) -> None:
    """Let some members leave between two steps; the others continue once they are gone.

    The leaving members hand over their state as snapshots. If they are `replaced`, spares take their ranks, and the
    others also wait for these to join. Otherwise the job stops if all members that have the state leave.
    """
    engine = member.engine
    client = member.client
    view = member.entered_view
    timeout_s = member.checkpoints.stop_estimate.timeout_s
    # 1. A leaver's shard survives only as a snapshot, so these must be complete before anything is decided.
    engine.wait_for_copies()
    group = engine.group_with_state(member.world())

    # 2. Choose who goes now: all, after a checkpoint; or those whose shards the others have.
    if not replaced and set(group.members) <= set(leaving):
        member.checkpoints.choose_run_folder()
        save_step(member)
        _stop_job(member, group)
    elif not replaced:
        leaving = _next_to_leave(member, group, leaving)

    # 3. Finish pending checkpoints, as a worker that has left can't report its parts. Nobody goes before the barrier,
    #    or another one might still need it.
    if not member.leaving.has_job_stopped:
        engine.wait_saved(timeout_s / 4)  # storage that stalls must not keep a leaver
        member.checkpoints.finish_all_saves(group, timeout_s / 4)
    group.barrier()
    if replaced:
        for worker_id in leaving:
            engine.note_relieved(view.rank_of(worker_id) or 0)

    # 4. The leavers sign off. The others wait for a view without all of them, so that one recovery is enough.
    if client.worker_id in leaving:
        client.depart(replace=replaced)
        note_departure(member, "made room for a standby" if replaced else "asked to leave")
        if replaced:
            raise Fenced("this worker was slow; a standby takes its place")
        return
    deadline = Deadline(timeout_s, member.recorder.clock)
    while set(leaving) & set(client.newest_view.worker_ids()):
        client.wait_view(member.newest_epoch(), deadline)
    next_view = member.views.at_boundary(member.newest_epoch())
    awaits_successor = next_view is not None and next_view.paused and next_view.successor is not None
    recover(member, client.newest_view.reason, None if awaits_successor else next_view)


def _next_to_leave(member: Member, group: Group, leaving: Collection[str]) -> Collection[str]:
    """Return those of the `leaving` workers that can go now without taking the last copy of a shard with them.

    The others follow after the recovery, which makes new in-memory snapshots, without a step. If the state can't be
    handed over, a checkpoint is saved, and all of them go.
    """
    in_order = [worker_id for worker_id in group.members if worker_id in leaving]
    covered = covered_by_snapshots(in_order, member.engine.holders_of_state())
    would_pause = member.world().size - len(leaving) < member.config.elasticity.min_workers
    if len(covered) < len(leaving) and (would_pause or not covered):  # the state can't be handed over
        save_step(member)
        return leaving
    member.leaving.hand_over(is_leaver=member.client.worker_id in leaving)
    return covered


def save_step(member: Member) -> None:
    """Write the last step, and ask the launchers to wait for that. Collective."""
    member.checkpoints.stop_estimate.begin_saving()
    member.engine.save()
    member.ownership.check()


def _stop_job(member: Member, group: Group) -> None:
    """Stop the job gracefully once it has saved its step, and tell the user how to resume. Collective.

    This is for when all members that have the training state leave after the same step.
    """
    group.barrier()
    member.leaving.stop_job()
    if group.rank == 0:
        member.checkpoints.drop_older()
        last_step = member.config.training.steps
        total_text = f" of {last_step}" if last_step < ENDLESS and member.engine.loop_number == 1 else ""
        advice = member.engine.stop_message()
        if member.checkpoints.of_script.last_failure:
            advice = f"That step could not be saved. {member.checkpoints.advice()}"
        text = f"stopped after step {member.step}{total_text}. {advice}"
        member.recorder.emit(Stopped, step=member.step, message=text)
        if not Command.of_this_job().is_elaswave:  # the `elaswave` command prints this text itself
            log.warning(text)
    member.ownership.release()


def note_departure(member: Member, reason: str) -> None:
    member.leaving.depart()
    member.recorder.emit(Left, step=member.step, reason=reason)


def note_dismissal(member: Member, dismissed: Dismissed) -> None:
    """Record that this worker leaves, as the job has ended before it could take part."""
    member.engine.dismiss()
    if member.views.newest_epoch:  # it has got a rank, so its node would take its end for a failure
        member.client.depart()
    note_departure(member, str(dismissed))


def exit_status(member: Member) -> int:
    """Return the exit status of a worker that the job continues without, or has finished without."""
    if isinstance(member.client, SoloClient):
        return member.client.status
    return EXIT_FENCED if member.client.was_signalled else 0


# -- the job can't go on ---------------------------------------------------------------------------------------


def await_workers(
    member: Member, wait: ReplacementWait, lack: str, *, can_wait: bool = True, saves_after_s: float = math.inf
) -> View:
    """Wait in a recovery for the workers that the job lacks, and return the view with them. Collective.

    The last committed step is saved before the job stops or gives up, before a worker leaves, and `saves_after_s` into
    the wait. Workers that leave exit in here. Raises LaunchError with the `lack`, a clause, if nobody comes.
    """
    world = member.world()
    holders: list[Collection[str]] | None = None  # known once the step is saved
    stays_until_s = math.inf  # leavers with the last copy of a shard stay so long into the wait
    while True:
        review = wait.review_between_steps(lack, is_coming=can_wait)
        if (view := view_to_go_on(member, review)) is not None:
            return view
        leavers = {world.members[index] for index in review.leavers}
        why_over = TOLD_TO_STOP if review.is_stopped or review.waited_s > stays_until_s else review.why_over
        is_at_risk = bool(leavers) or review.waited_s > saves_after_s
        match choose_way(Standstill(may_wait=not why_over, is_at_risk=is_at_risk, is_unsaved=holders is None)):
            case Way.SAVE:
                member.checkpoints.stop_estimate.begin_saving()
                holders = [*member.engine.save_without_plan()]
                member.ownership.check()
            case Way.END:
                wait.end()
                if review.is_stopped:
                    _stop_job(member, world)
                    _leave_in_wait(member)
                with suppress(PeerLost):  # the first worker to exit ends the others
                    world.barrier()
                raise error_after_saving(member, f"{lack}, and {why_over}" if can_wait else lack)
            case Way.WAIT:
                if any(leavers.issuperset(of_shard) for of_shard in holders or ()):
                    stays_until_s = min(stays_until_s, review.waited_s + member.config.elasticity.leave_timeout_s)
                elif member.client.worker_id in leavers:
                    _leave_in_wait(member)
                elif leavers:
                    world.barrier()
                show_progress(member)
                poll_views(member)


def _leave_in_wait(member: Member) -> NoReturn:
    """Leave the job from within a recovery, once all members have come here, and exit."""
    with suppress(PeerLost):  # another leaver has gone
        member.world().barrier()
    member.client.depart()
    note_departure(member, "asked to leave")
    sys.exit(exit_status(member))


def save_before_failing(member: Member, error: BaseException | None, write: Callable[[], None] | None) -> None:
    """Write this worker's parts of the last step before it ends; if all workers do, the checkpoint is complete.

    They can't agree on anything by now. `write` is None if this worker doesn't have that step.
    """
    checkpoints = member.checkpoints
    step = member.step
    has_state = write is not None and not (member.has_finished or member.has_left)
    if choose_way(Standstill(error=error, has_state=has_state, is_unsaved=step > checkpoints.origin_step)) is Way.END:
        return
    assert write is not None
    checkpoints.choose_run_folder()
    checkpoints.keep_last_step()
    checkpoints.stop_estimate.begin_saving()
    was_saved = checkpoints.saved_step == step
    member.engine.wait_saved()
    checkpoints.tell_own_problems()
    is_unsaved = step > max(checkpoints.stored_step, checkpoints.tried_step)
    if choose_way(Standstill(error=error, is_unsaved=is_unsaved, is_wanted=checkpoints.saves_at_end)) is Way.SAVE:
        checkpoints.write_last(member, write)
    if checkpoints.saved_step == step and not (was_saved and member.index):
        log.warning(checkpoints.failure_advice(step))


# -- all members end -------------------------------------------------------------------------------------------


def finish_together(member: Member) -> bool:
    """Wait until all members have committed and saved the last step; false if a failure may have rolled it back.

    Collective. After a failure, this runs the recovery before it returns, and the caller tries again.
    """
    try:
        member.finish_line.wait_for_all()
        member.engine.finish()
        member.ownership.check()
        member.world().barrier()
    except PeerLost:
        if not member.client.newest_view.finished:
            recover(member)
            return False
    except Damaged as damaged:
        recover(member, str(damaged), member.view)
        return False
    if member.body.end_training():
        member.client.finish()
    note_finished(member, is_early=member.step < member.config.training.steps)
    return True


def note_finished(member: Member, *, is_early: bool) -> None:
    """Record that this worker has finished the training, and release its checkpoint folders.

    `is_early` says that the script has left its loop before the last step.
    """
    member.ownership.release()
    member.set_finished(True)
    this_worker.end_training()
    member.recorder.emit(Left, step=member.step, reason=BY_SCRIPT if is_early else "finished")
    if member.run_folder is not None:
        with suppress(OSError):
            failures_at_exit[os.getpid()] = (member.run_folder / LEFT_OUT_FILE).read_text()
    if why := member.checkpoints.why_unsaved:
        failures_at_exit[os.getpid()] = f"its last {why}"


def exit_if_failed() -> None:
    """Exit with status 1 if the last checkpoint has failed, or work was left out; call this when the script has ended.

    The job doesn't fail earlier for that, as the script may save the model itself.
    """
    # `sys.last_exc` is set if the script has ended with an exception, whose status must stay.
    if (why := failures_at_exit.get(os.getpid())) is None or getattr(sys, "last_exc", None) is not None:
        return
    error = LaunchError(f"the training has finished, but {why}")
    exit_report.exit_with(error)
    log.error(f"error: {error}")
    with suppress(OSError, ValueError):
        sys.stdout.flush()
    os._exit(1)  # nothing else changes the status at exit


def leave_loop(member: Member, *, has_lost_member: bool = False) -> None:
    """End the job after the last committed step, together with all other members, as the script has left its loop.

    A worker that the job goes on without exits in here, as the code after the loop is for those with the weights.
    """
    with errors_end_worker(member):
        member.end_at_this_step()
        member.timings.note_loop_left()
        member.body.end(has_left=True)
        try:
            if has_lost_member:
                recover(member)
            while not (member.has_left or (member.body.settle() and finish_together(member))):
                member.end_at_this_step()  # a failure may have rolled back the last step; it is not repeated
        except Dismissed as dismissed:
            note_dismissal(member, dismissed)
        except SystemExit:
            if not member.has_left:
                raise
        if member.has_left:
            member.close()
            with suppress(OSError, ValueError):
                sys.stdout.flush()
            os._exit(exit_status(member))  # Python would swallow a SystemExit while it closes a loop


def is_training(member: Member) -> bool:
    """Return whether this worker has entered a training, and has neither finished nor left it."""
    return member.views.is_recovered and not (member.has_finished or member.has_left)


def leave_with_block(member: Member, error: BaseException | None) -> None:
    """Clean up this worker when the script leaves the `with` block of its job, perhaps with an `error`.

    A failure is reported first; without one, a training that is still running is ended.
    """
    if is_training(member) and not (is_failure(error) or member.error_at_loop_exit):
        leave_loop(member)
    member.body.end_job(has_failed=is_failure(error))
    if is_failure(error):
        member.fail(error)
    member.close()
    if error is None and member.error_at_loop_exit is not None:
        raise member.error_at_loop_exit


def is_generator_left_by_choice() -> bool:
    """Return whether the loop over the calling generator, which is being closed, was left by `break` or `return`."""
    return is_left_by_choice(sys._getframe(1).f_back)


def is_left_by_choice(frame: FrameType | None) -> bool:
    """Return whether the loop in this frame was left by `break` or `return`, not by an error.

    Call this while the loop's iterator is being closed.

    Python closes the iterator before it looks for an exception handler, so only the current instruction tells. Process
    exit would be too late: the code after the loop reads the trained weights.
    """
    if frame is None or frame.f_lasti < 0:
        return False
    LOOP_EXIT.check()
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in _DROPS_ITERATOR


@contextmanager
def errors_end_worker(member: Member) -> Generator[None]:
    """Exit the worker on any error in this block, since Python swallows errors raised while it closes a loop.

    A process without a launcher finds the error in `error_at_loop_exit`.
    """
    try:
        yield
    except Exception as error:
        member.defer_error(error)
        exit_report.exit_with(error)


def error_after_saving(member: Member, why: str, *, caveat: str = "", advice: str = "") -> LaunchError:
    """Return the error that ends a job which lacks workers, with its last step and the way to resume from there."""
    return LaunchError(f"{why}. The job ends after step {member.step}{caveat}. {advice or member.checkpoints.advice()}")
