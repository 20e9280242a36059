"""Graceful exits for every engine: single members leave, or all end the job together.

After a `break`, all workers stop at the last committed step, and the code after the loop runs with the trained weights.
It doesn't run on workers that have left early, or on unused spares. Outside CPython, the job ends only with its `with`
block.
"""

import dis
import os
import sys
from collections.abc import Collection, Generator
from contextlib import contextmanager, suppress
from types import FrameType

from elaswave.base.clock import Deadline
from elaswave.base.files import write_file
from elaswave.base.log import log, warn_once, worker_log
from elaswave.base.patches import Patch
from elaswave.base.topology import covered_by_snapshots
from elaswave.communicator.group import Group
from elaswave.config import ENDLESS
from elaswave.core.client import SoloClient
from elaswave.core.member import Member
from elaswave.core.recovery import recover
from elaswave.errors import (
    ConfigError,
    Damaged,
    Differs,
    Dismissed,
    ElasWaveError,
    Fenced,
    LaunchError,
    NumericsError,
    PeerLost,
    is_failure,
)
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.launch.command import Command
from elaswave.launch.worker import exit_report
from elaswave.launch.worker.status import this_worker
from elaswave.run.event_fields import Left, Stopped
from elaswave.run.events import BY_SCRIPT
from elaswave.run.run_folder import current_run_folder
from elaswave.state.checkpoint.lease import NotOwner

LOOP_EXIT = Patch(
    name="loop-exit",
    reads=("types:FrameType.f_lasti",),
    reason="Only the instruction that a frame is at tells a `break` out of `job.steps` from an error.",
    tested="python",
    switch="Write your own loop inside `with ew.join() as job:`. For pipeline stages, don't `break`.",
)

_DROPS_ITERATOR = frozenset({"POP_TOP", "POP_ITER"})

LEFT_OUT_FILE = "left_out"  # in the run folder: see `note_left_out`
failures_at_exit: dict[int, str] = {}  # why a finished training has failed; by pid, as children inherit it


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
        _stop_job(member, group)
    elif not replaced:
        leaving = _next_to_leave(member, group, leaving)

    # 3. Finish pending checkpoints, as a worker that has left can't report its parts. Nobody goes before the barrier,
    #    or another one might still need it.
    if not member.leaving.has_job_stopped:
        engine.wait_saved(timeout_s / 4)  # both waits together take at most half of the time for a stop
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
    """Write the last step within the time that a stop allows. Collective."""
    stop_estimate = member.checkpoints.stop_estimate
    stop_estimate.begin_saving()
    member.engine.save(stop_estimate.timeout_s)
    member.ownership.check()


def _stop_job(member: Member, group: Group) -> None:
    """Stop the job gracefully: save a checkpoint of the current step, and tell the user how to resume. Collective.

    This is for when all members that have the training state leave after the same step.
    """
    member.checkpoints.choose_run_folder()
    save_step(member)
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
    note_departure(member, str(dismissed))


def exit_status(member: Member) -> int:
    """Return the exit status of a worker that the job continues without, or has finished without."""
    if isinstance(member.client, SoloClient):
        return member.client.status
    return EXIT_FENCED if member.client.was_signalled else 0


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


def note_left_out(text: str) -> None:
    """Warn that a failure has cost work of the script that nobody repeats, and let the job end with status 1.

    The training goes on. A file tells the workers that finish it, as this one may be gone by then.
    """
    warn_once(worker_log, text)
    if this_worker.has_finished:
        failures_at_exit[os.getpid()] = text
    elif (folder := current_run_folder()) is not None:
        with suppress(OSError):
            write_file(folder / LEFT_OUT_FILE, text)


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
        if member.has_left:
            member.close()
            with suppress(OSError, ValueError):
                sys.stdout.flush()
            os._exit(exit_status(member))  # Python would swallow a SystemExit while it closes a loop


def is_training(member: Member) -> bool:
    """Return whether this worker has entered a training, and has neither finished nor left it."""
    return member.views.is_recovered and not (member.has_finished or member.has_left)


def leaves_good_state(error: BaseException | None) -> bool:
    """Return whether an error ends a worker whose last committed step is worth saving.

    It isn't if the state is damaged or incomplete, or if the job or its folder is no longer this worker's.
    """
    if isinstance(error, ElasWaveError):
        is_refusal = isinstance(error, ConfigError | NumericsError | LaunchError)
        return is_refusal and not isinstance(error, Differs | NotOwner)
    return is_failure(error)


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
