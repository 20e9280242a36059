"""The agent's side of the steps and saves of a script that keeps its processes.

It reads what the workers post on the board, writes the run's events, and carries the record to the next start.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from elaswave.base import outages, processes
from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.formatting import counted
from elaswave.base.log import agent_log
from elaswave.launch.agent.local_ranks import LocalRanks, Rank
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.command import short_path
from elaswave.launch.launch_settings import RESUME_ARGS
from elaswave.launch.restarts import earlier_files, resumes
from elaswave.launch.restarts.agent import stored_record
from elaswave.launch.restarts.resumes import ResumeRecord, Verdict
from elaswave.launch.restarts.staged_files import StagedFile
from elaswave.run.event_files import JsonlSink
from elaswave.run.events import Recorder
from elaswave.run.run_folder import current_run_folder
from elaswave.run.script_events import ScriptEnd, ScriptResumed, ScriptStarted, ScriptStep, ScriptStopped

INTERVAL_SHARE = 0.01  # of the time since a start: the least between two events of steps, and two announcements
STEP_INTERVAL_MAX_S = 2.0
ANNOUNCE_INTERVAL_MAX_S = 60.0  # each announcement makes a new view, and a script may save in every step


class ScriptSteps:
    """Follows a script's steps and saves from one start to the next; `record` is the newest that this node knows."""

    def __init__(self, ranks: LocalRanks, script: StartedScript) -> None:
        """Follow the steps and checkpoints that a non-elastic script's workers report, across their restarts."""
        self._ranks = ranks
        self._script = script
        self._board = script.board
        # Step events get a file of their own, as displays read only samples of them.
        self._step_recorder: Recorder | None = None
        self._reset(self._board.record_at_start(), "")

    def _reset(self, record: ResumeRecord, cause: str) -> None:
        """Begin to follow a new start of the script from `record`; `cause` says why it was restarted, if it was.

        The record is what is known of the script's steps and checkpoints.
        """
        self.record = record
        self._record_at_start = record
        self._cause = cause
        self._began_s = SYSTEM.monotonic()
        self._is_running = True
        self._why_file_stops = ""
        self._has_told_start = False
        self._has_told_stop = False
        self._has_finished = False
        self._told_step: tuple[int, int] | None = None  # (step, checkpoint's step) of the last step event
        self._next_step_event = Deadline(0.0)
        self._shared: ResumeRecord | None = None  # the record that the other nodes were last sent
        self._next_announcement = Deadline(0.0)

    def begin(self, cause: str) -> None:
        """Reset the memory shared with the workers (the board) for the next start of all processes.

        They find the record of the script's steps and checkpoints there. `cause` is empty unless they restart.
        """
        record = resumes.for_next_start(self.record)
        self._board.reset(record)
        self._reset(record, cause)

    def learn(self, records: Iterable[ResumeRecord | None]) -> None:
        """Keep the newest record of the script's steps and checkpoints, among this node's own and these."""
        self.record = max([self.record, *filter(None, records)], key=lambda record: record.order)

    def poll(self) -> ResumeRecord | None:
        """Read what the running script has posted about its steps and checkpoints, and write the run's events for it.

        Return the record to announce to the other nodes, if any, so that it outlives the node of rank 0.
        """
        posted = self._board.record()
        self.learn([posted])
        self._record_start_once()
        if posted is None:
            return None
        announced = self._shared
        is_urgent = announced is None or announced.verdict is not posted.verdict or not announced.checkpoints
        if posted != announced and (is_urgent or self._next_announcement.passed()):
            self._shared = posted
            if announced is not None and posted.checkpoints != announced.checkpoints:
                self._next_announcement = self._interval(ANNOUNCE_INTERVAL_MAX_S)
            stored_record.store(self._script.words, resumes.stopped(posted, self._board.steps()[0]))
        if self._next_step_event.passed():
            self._record_newest_step(posted)
        return self._shared

    def _interval(self, most_s: float) -> Deadline:
        """Return when the next event or announcement is due: later the longer the script has run, within `most_s`."""
        return Deadline(min(most_s, INTERVAL_SHARE * (SYSTEM.monotonic() - self._began_s)))

    def collect(self) -> None:
        """Read the last steps and checkpoints that the ended processes reported, and clean up interrupted saves."""
        if not self._is_running:
            return
        self._is_running = False
        posted = self._board.record()
        steps_taken = self._board.steps()[0]
        self.learn([posted])
        self.record = resumes.stopped(self.record, steps_taken)
        if posted is not None:
            self._record_newest_step(posted)
            stored_record.store(self._script.words, self.record)
        elif stored := stored_record.of_this_run(self._script.words):  # rank 0's last announcement may not have come
            self.learn([resumes.with_steps_of_other_rank(stored, steps_taken)])
        for rank in self._ranks:
            for path, folder in self._board.saves(rank.local_rank):
                self._clean_up_save(rank, path, folder)
        if self._record_at_start.start > 1:
            outages.attempt(lambda: self._settle_earlier_files(steps_taken), None)

    def close(self) -> None:
        self.collect()
        # With another verdict the script may have resumed, and its files would be the better ones.
        is_behind = self.record.verdict is Verdict.BEGAN_AGAIN and not self._has_finished
        if is_behind and (places := outages.attempt(earlier_files.put_back, None)):
            files = f"{counted(len(places), 'file')} of the start that got furthest"
            agent_log.warning("%s", f"put back {files}, such as {short_path(places[0])}")
        if self._step_recorder is not None:
            self._step_recorder.close()

    @property
    def has_progressed(self) -> bool | None:
        """Whether this start has resumed from a later step than the one before; None if its steps don't tell."""
        if self.record.verdict is not Verdict.RESUMED:
            return None
        return self.record.from_step > self._record_at_start.from_step

    @property
    def why_stopped(self) -> str:
        """The error for a script that has ignored its checkpoint, or would have destroyed a file; otherwise empty."""
        if self.record.verdict is not Verdict.IGNORED:
            return self._why_file_stops
        return resumes.describe_stop(self.record, self._script.name, os.environ.get(RESUME_ARGS, ""))

    # -- saves -------------------------------------------------------------------------------------------------

    def is_saving(self, rank: Rank) -> bool:
        return bool(self._board.saves(rank.local_rank))

    def _settle_earlier_files(self, steps_taken: int) -> None:
        """Delete the kept files of earlier starts if this one has got further, or else tell the user of them."""
        self._why_file_stops = earlier_files.describe_stop(self._script.name)
        if steps_taken > self._record_at_start.most_steps and not self._why_file_stops:
            earlier_files.remove()
        elif message := earlier_files.describe_kept(self._script.name):
            self._ranks.warn(message)

    def _clean_up_save(self, rank: Rank, path: str, folder: str) -> None:
        """Clean up after a rank that ended while it saved `path`, and warn the user of that file's state.

        `folder` is the save's staging folder; empty if the file was written in place.
        """
        outcome = "the file may be cut"
        if folder:
            file = StagedFile(Path(path), Path(folder))
            try:
                outcome = "the file is as it was before" if file.is_unpublished() else "the file is not cut"
                outcome += ". If the checkpoint has further files, they may be of another step"
                file.clean_up()
            except OSError as error:
                outcome = f"other hard links of the file may be cut: {error}"
        self._ranks.warn(f"rank {rank.environment['RANK']} ended while it saved {short_path(path)}; {outcome}")

    # -- events ------------------------------------------------------------------------------------------------

    def _record_start_once(self) -> None:
        """Record the event of this start once, but not while the script may yet turn out to be elastic."""
        ranks = list(self._ranks)
        if self._has_told_start or any(rank.restart_at_s is not None for rank in ranks):
            return
        # The script is known not to be elastic once it has taken a step outside a job, or created a process group.
        if not (self.record.initial or self._board.steps()[0] or ranks[0].process.marks.creates_group):
            return
        self._has_told_start = True
        pids = {int(rank.environment["RANK"]): rank.process.pid for rank in ranks}
        self._ranks.service.recorder.emit(
            ScriptStarted,
            start=self._record_at_start.start,
            script=self._script.name,
            node_id=self._ranks.service.node_id,
            members=[(rank, pid, processes.started_ticks(pid)) for rank, pid in pids.items()],
            cause=self._cause,
        )

    def _record_newest_step(self, record: ResumeRecord) -> None:
        """Record the script's newest step as an event; at the first one of a restart, also tell whether it resumed."""
        if not record.is_training or not self._has_told_start:
            return
        steps_taken, t = self._board.steps()
        step = record.step_after(steps_taken)
        if self._told_step is None:
            if record.verdict is not Verdict.FIRST:
                self._tell_resume(record)
            self._record_step(record, record.from_step + 1, record.first_step_t)
        if step > record.from_step and (step, record.checkpoint_step) != self._told_step:
            self._record_step(record, step, t)

    def _record_step(self, record: ResumeRecord, step: int, t: float) -> None:
        """Write the event that the script has done `step` at wall time `t`, and schedule the next such event."""
        if self._step_recorder is None:
            sink = JsonlSink(current_run_folder(), worker_id=next(iter(self._ranks)).process.worker_id)
            self._step_recorder = Recorder((sink,), {"rank": 0})
        self._step_recorder.emit(ScriptStep, start=record.start, step=step, done_t=t, checkpoint=record.checkpoint_step)
        self._told_step = step, record.checkpoint_step
        self._next_step_event = self._interval(STEP_INTERVAL_MAX_S)

    def _tell_resume(self, record: ResumeRecord) -> None:
        """Log, and record as an event, from which step a restarted script goes on and how many steps are lost."""
        message = resumes.describe_restart(record, self._script.name)
        agent_log.warning("%s", message)
        self._ranks.service.recorder.emit(
            ScriptResumed, start=record.start, step=record.from_step, lost_steps=record.lost_steps, message=message
        )

    def tell_stop(self, end: ScriptEnd, *, failed_t: float | None = None, error: str = "") -> None:
        """Record the event that the script's processes have stopped, with how (`end`) and the time of a failure.

        A restart is recorded only once, though the job's end may follow it.
        """
        self._has_finished |= end is ScriptEnd.FINISHED
        if self._has_told_start and not (end is ScriptEnd.RESTART and self._has_told_stop):
            self._has_told_stop = True
            start = self._record_at_start.start
            self._ranks.service.recorder.emit(ScriptStopped, start=start, end=end, failed_t=failed_t, error=error)
