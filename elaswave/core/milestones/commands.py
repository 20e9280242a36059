"""A member's part in the milestones' commands: it follows them in a thread, and tells the user of their results."""

import atexit
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from functools import partial
from itertools import count
from pathlib import Path
from threading import Thread

from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.core.checkpoints import Checkpoints
from elaswave.core.leaving import Leaving
from elaswave.core.member_core import MemberCore
from elaswave.core.milestones.backlog import Backlog, JobState, Result
from elaswave.launch.worker import sandbox_hooks
from elaswave.run.event_fields import MilestoneCommand
from elaswave.run.telling import tell_warning
from elaswave.state.checkpoint import folders

SETTING = "checkpoint.on_milestone"
LOGS_FOLDER = "milestones"  # in the run folder
LOOK_S = 1.0  # between two looks at the storage while a command is open
RETRY_S = 30.0  # after the storage has failed
VISIBLE_S = 40.0  # within which a node sees the files of another
END_POLL_S = 0.2
QUIET_LOOKS = 10  # at the job's end, before the user is told of the wait
STOP_WAIT_S = 2.0  # for the commands of a job that is stopped or has failed; its agent soon kills the worker


class MilestoneCommands:
    """Runs `checkpoint.on_milestone` while this worker is the job's oldest member. No step waits for it."""

    def __init__(self, member: MemberCore, checkpoints: Checkpoints, leaving: Leaving) -> None:
        self._member = member
        self._leaving = leaving
        self._checkpoints = checkpoints
        self._config = member.config.checkpoint
        logs = None if member.run_folder is None else member.run_folder / LOGS_FOLDER
        self._backlog = Backlog(self._config.on_milestone, checkpoints.run, logs)
        self._look: Future[list[Result]] | None = None
        self._seen: JobState | None = None  # at the last look
        self._next_look = Deadline(0)
        self._reported = set[Path]()
        self._visible_by = Deadline(0)
        self._has_failed = False  # the last look has
        self._is_closed = False
        atexit.register(self.close)  # a script need not close its job

    def poll(self) -> None:
        """Report the commands that have ended, and look for milestones if there may be news; call it after a step."""
        self._take_look()
        if self._look is not None or (job := self._job_state()) is None:
            return
        if job != self._seen or (self._is_open and self._next_look.passed()):
            self._begin_look(job)

    def close(self) -> None:
        """Wait for the open commands, cut off what is left at the deadline, and say so.

        A worker that the job goes on without leaves its command to the next oldest.
        """
        if self._is_closed:
            return
        self._is_closed = True
        atexit.unregister(self.close)
        member = self._member
        is_left_behind = self._leaving.has_left and not self._leaving.has_job_stopped
        if is_left_behind or not member.views.is_recovered or (job := self._job_state()) is None:
            return
        wait_s = self._config.on_milestone_wait_s if member.has_finished else STOP_WAIT_S
        self._wait(job, Deadline(wait_s))
        self._backlog.may_start = False
        if not (member.has_finished or self._leaving.has_job_stopped):
            return  # the job may go on after this worker's error; otherwise the command ends with the agent
        self._backlog.cut_off()
        if unfinished := [str(path) for path in self._backlog.open if path not in self._reported]:
            more = f" and {len(unfinished) - 1} more" if unfinished[1:] else ""
            why = "checkpoint.on_milestone_wait_s has passed" if member.has_finished else "the job stops"
            message = f"{SETTING} has not finished for {unfinished[0]}{more}, as {why}; a resume runs it again"
            tell_warning(member.recorder, message)

    @property
    def _is_open(self) -> bool:
        is_unseen = self._backlog.lacks_newest and not self._visible_by.passed()
        return self._has_failed or is_unseen or bool(self._backlog.open)

    def _wait(self, job: JobState, deadline: Deadline) -> None:
        """Follow the commands until none is open, the storage fails, or the deadline has passed."""
        for number in count():
            self._await_look(deadline)
            if number and (self._has_failed or not self._is_open):
                return
            if self._look is not None or (number and deadline.passed()):
                return
            if number == QUIET_LOOKS and self._member.has_finished:
                log.info(f"waits up to {deadline.left_s():.0f} s for {SETTING}")
            time.sleep(END_POLL_S if number else 0)
            self._begin_look(job)

    def _await_look(self, deadline: Deadline) -> None:
        if self._look is not None:
            wait([self._look], max(deadline.left_s(), LOOK_S))
            self._take_look()

    def _job_state(self) -> JobState | None:
        """Return what a look needs to know; None if this worker is not the one to run the commands."""
        view = self._member.view
        checkpoints = self._checkpoints
        if view is None or view.oldest().worker_id != self._member.client.worker_id or checkpoints.own_folder is None:
            return None
        if sandbox_hooks.active.is_sandboxed():  # a trial's checkpoints are not real
            return None
        # A job that saves in its run folder leaves its milestones there when it is requeued.
        origin = None if self._config.folder else checkpoints.origin
        if origin is not None and (origin.parent.name != folders.SUBFOLDER or origin.parent == checkpoints.own_folder):
            origin = None
        step = checkpoints.stored_step
        has_written = step > checkpoints.origin_step and checkpoints.format.has_manifests
        return JobState(
            folder=checkpoints.own_folder,
            step=step,
            origin=origin,
            newest=checkpoints.path_of(step) if has_written and not checkpoints.is_elsewhere else None,
            node_id=self._member.client.node_id,
            node_ids=frozenset(member.node_id for member in view.members),
        )

    def _begin_look(self, job: JobState) -> None:
        """Advance the backlog in a thread, so that storage that stalls holds up neither a step nor the exit."""
        look = self._look = Future[list[Result]]()
        advance = partial(self._backlog.advance, job, frozenset(self._reported))
        if job != self._seen:
            self._seen = job
            self._visible_by = Deadline(VISIBLE_S)

        def run() -> None:
            try:
                look.set_result(advance())
            except Exception as error:  # each store has errors of its own
                look.set_exception(error)

        Thread(target=run, name="elaswave-milestones", daemon=True).start()

    def _take_look(self) -> None:
        """Report what the look in the background has found, if it has ended."""
        look = self._look
        if look is None or not look.done():
            return
        self._look = None
        error = look.exception()
        if error is None:
            self._report(look.result())
        elif not self._has_failed:
            tell_warning(self._member.recorder, f"{SETTING} can't be run now, and is tried again: {error}")
        self._has_failed = error is not None
        self._next_look = Deadline(RETRY_S if self._has_failed else LOOK_S)

    def _report(self, results: Sequence[Result]) -> None:
        recorder = self._member.recorder
        for checkpoint, problem, log_file in results:
            self._reported.add(checkpoint)
            recorder.emit(MilestoneCommand, step=folders.step_of(checkpoint), path=str(checkpoint), problem=problem)
            if problem:
                output = f"; its output is in {log_file}" if log_file else ""
                tell_warning(recorder, f"{SETTING} has failed for {checkpoint}, and is not repeated: {problem}{output}")
