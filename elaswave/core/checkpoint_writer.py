"""Writes one series of checkpoints, and agrees with the other members on the fate of each.

A failed write costs that checkpoint, never the training. If a worker's failure has cost one, the next step is saved.
A write may take any time while it makes progress, so the timeouts here limit only how long it makes none.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.core.checkpoint_outcomes import CheckpointOutcomes, PartReport, PartState, SaveReport, decide
from elaswave.core.writing import Writing
from elaswave.errors import ElasWaveError, Fenced, PeerLost
from elaswave.run.event_fields import UNSAVED, Checkpoint
from elaswave.run.events import Recorder
from elaswave.run.telling import tell_error, tell_warning
from elaswave.state.checkpoint import progress, storage
from elaswave.state.checkpoint.folders import Outcome, UnseenPart, WrittenPart

STILL_WRITING = "the one before is still being written"
OPEN_MAX = 4  # checkpoints that may wait for their parts to reach the worker that publishes them
PROBLEM_MAX = 500  # characters
FINISH_POLL_S = 1.0
IDLE_ROUNDS_MAX = 2  # a checkpoint whose parts are written begins to be published within one round

OnComplete = Callable[[Outcome, float], object]
"""A callback for the worker that has published a checkpoint; it gets the outcome, and the seconds since that worker
began to write its part."""


class Patience(NamedTuple):
    """How a worker waits for its writes.

    Attributes:
        quiet_max_s: a write that makes no progress for so long is given up.
        on_wait: called every second with the time since its last call, to keep others from ending this worker.
    """

    quiet_max_s: float
    on_wait: Callable[[float], None]


class Save(NamedTuple):
    step: int
    on_complete: OnComplete
    started_s: float


class CheckpointWriter:
    """Writes one worker's parts of a series of checkpoints: the job's own, or those of the script's framework.

    Attributes:
        started_step: the step of the last checkpoint that this worker has started in the background.
        saved_step: the step of the newest checkpoint that is known to be complete.
        due_step: the step that is saved in place of a lost checkpoint; the same on all members.
    """

    def __init__(self, recorder: Recorder, patience: Patience, *, is_silent: bool = False) -> None:
        """Create a writer; with `is_silent`, failures aren't printed, as the caller raises them."""
        self._recorder = recorder
        self.patience = patience
        self._is_silent = is_silent
        self.started_step = -1
        self.saved_step = 0
        self.due_step: int | None = None
        self._writer = _Job()
        self._publisher = _Job()  # a second thread, so that a mount's slow uploads hold up no later checkpoint
        # By step: this worker's written or failed parts, until the members agree on what becomes of them.
        self._parts: dict[int, tuple[Save, Outcome]] = {}
        self._pending_step = 0  # the step whose checkpoint is under way; 0 for none
        self._interrupted_step = 0
        self._interruption: tuple[int, str] | None = None  # the lost step, and what the user is told of it
        self._written: WrittenPart | None = None  # this worker's newest part
        self._has_stalled = False  # a write of this worker was given up
        self._waits_for_mounts = True  # parts of other nodes that aren't seen at once may still appear
        self._failure = 0, ""  # the step of the newest checkpoint that has failed, and what the user was told

    def set_saved_step(self, step: int) -> None:
        """Set the step of the newest complete checkpoint, which another worker or an earlier run has written."""
        self.saved_step = step

    # -- this worker's part ----------------------------------------------------------------------------------------

    def write_now(self, step: int, write: Callable[[], Outcome], on_complete: OnComplete = lambda *_: None) -> Outcome:
        """Write this worker's part of a step's checkpoint and wait for that; a failed write is recorded, not raised.

        `on_complete` is called if this worker publishes the checkpoint, at once or when all parts are written.
        """
        save = Save(step, on_complete, SYSTEM.monotonic())
        outcome = self._outcome_after(save, self._await(Writing(partial(self._outcome_of, save, write))))
        self._note(save, outcome)
        return outcome

    def watch[Result](self, write: Callable[[], Result]) -> Result:
        """Call `write` in a thread, and wait while it makes progress; raise its error, or TimeoutError if it stalls."""
        return self._result_of(self._await(Writing(write)))

    def _await[Result](self, writing: Writing[Result]) -> Writing[Result]:
        while writing.is_moving(self.patience.quiet_max_s):
            self._wait_a_moment(writing)
        return writing

    def _result_of[Result](self, writing: Writing[Result]) -> Result:
        """Return the result of a write that doesn't move any more; if it has stalled, give it up, and raise."""
        if writing.is_alive():
            writing.is_abandoned = self._has_stalled = True
            raise TimeoutError(_stalled(self.patience.quiet_max_s))
        return writing.result()

    def call_patiently(self, write: Callable[[], object]) -> None:
        """Call `write` in this thread, as the script's own values may need; others wait while it makes progress."""
        told_s = SYSTEM.monotonic()

        def on_progress(_: int) -> None:
            nonlocal told_s
            if (seconds := SYSTEM.monotonic() - told_s) >= FINISH_POLL_S:
                told_s += seconds
                self.patience.on_wait(seconds)

        with progress.listener.set(on_progress):
            write()

    def _wait_a_moment(self, writing: Writing[Any]) -> None:
        began_s = SYSTEM.monotonic()
        writing.join(min(FINISH_POLL_S, self.patience.quiet_max_s))
        if writing.is_alive():
            self.patience.on_wait(SYSTEM.monotonic() - began_s)

    def write_in_background(
        self, step: int, write: Callable[[], Outcome], on_complete: OnComplete = lambda *_: None
    ) -> None:
        """Start writing this worker's part of a checkpoint in a thread.

        What `write` reads must not change meanwhile.
        """
        if self._writer.is_running:
            raise ValueError(STILL_WRITING)
        self.poll()
        save = Save(step, on_complete, SYSTEM.monotonic())
        self.started_step = step
        self._parts.pop(step, None)
        self._writer.start(save, partial(self._outcome_of, save, write))

    def note_problem(self, step: int, problem: str = STILL_WRITING) -> None:
        """Record that this worker can't write its part of this step's checkpoint, and why."""
        self._note(Save(step, lambda *_: None, 0.0), Outcome(step=step, problem=problem))

    @property
    def is_writing(self) -> bool:
        """Whether this worker is too busy to begin another checkpoint: it is writing, or too many are unpublished."""
        num_open = sum(outcome.part is not None for _, outcome in self._parts.values())
        return self._writer.is_running or num_open >= OPEN_MAX

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the writes in the background have ended, or have made no progress for `timeout_s`."""
        while (writing := self._moving(timeout_s)) is not None:
            self._wait_a_moment(writing)

    def _moving(self, timeout_s: float | None) -> Writing[Outcome] | None:
        """Return a write in the background that has made progress within `timeout_s`, if there is one."""
        quiet_max_s = self.patience.quiet_max_s if timeout_s is None else timeout_s
        writings = (job.writing for job in (self._writer, self._publisher))
        return next((writing for writing in writings if writing and writing.is_moving(quiet_max_s)), None)

    def poll(self) -> None:
        """Record the outcomes of the writes and publications that have ended in the background, or have stalled."""
        for job in (self._writer, self._publisher):
            if (
                job.save is not None
                and job.writing is not None
                and not job.writing.is_moving(self.patience.quiet_max_s)
            ):
                save, writing = job.save, job.writing
                job.save = job.writing = None
                with suppress(PeerLost, Fenced):  # the next wait for the others raises it again
                    self._note(save, self._outcome_after(save, writing))

    def _outcome_after(self, save: Save, writing: Writing[Outcome]) -> Outcome:
        try:
            return self._result_of(writing)
        except TimeoutError as stall:
            return Outcome(step=save.step, problem=str(stall))

    def _note(self, save: Save, outcome: Outcome) -> None:
        """Record a published checkpoint, or keep a written or failed part until the members have agreed on it."""
        self._parts.pop(save.step, None)
        if outcome.path is not None:
            self._recorder.emit(Checkpoint, step=outcome.step, path=str(outcome.path), bytes=outcome.num_bytes)
            self.saved_step = max(self.saved_step, outcome.step)
            if outcome.problem is not None:
                message = f"older checkpoints than {outcome.path} were not deleted: {outcome.problem}"
                tell_warning(self._recorder, message)
        elif outcome.part is not None or outcome.problem is not None:
            self._parts[save.step] = save, outcome
            self._written = outcome.part or self._written

    def _outcome_of(self, save: Save, write: Callable[[], Outcome]) -> Outcome:
        """Call `write`, and `on_complete` if it has published the checkpoint; turn an error into a failed outcome.

        PeerLost and Fenced are raised.
        """
        outcome = Outcome(step=save.step)
        try:
            outcome = write()
            if outcome.path is not None:
                self.saved_step = max(self.saved_step, outcome.step)  # also if deleting older ones stalls
                save.on_complete(outcome, SYSTEM.monotonic() - save.started_s)
        except PeerLost, Fenced:
            raise
        except Exception as error:  # torch's writers may raise anything
            return replace(outcome, problem=describe_failure(error))
        return outcome

    # -- what the members agree on ---------------------------------------------------------------------------------

    def note_saving(self, step: int) -> None:
        """Record that the members are about to save this step. Members that write nothing call this, too."""
        self._pending_step = step
        self._interrupted_step = 0
        if self._interruption is not None:
            lost_step, message = self._interruption
            tell_warning(self._recorder, message, reason=UNSAVED, step=lost_step)
            self._interruption = None

    def note_failure(self) -> None:
        """Record that a member has failed, which may have interrupted the pending checkpoint."""
        self._interrupted_step = self._pending_step

    def save_report(self, *, is_copying: bool = False) -> SaveReport:
        """Return this worker's report on its checkpoints, which the members exchange in every step.

        `is_copying` says that the state is still on its way to the writer.
        """
        self.poll()
        parts = {step: self._report_of(outcome) for step, (_, outcome) in self._parts.items()}
        for job, state in ((self._publisher, PartState.COMPLETING), (self._writer, PartState.WRITING)):
            if job.save is not None:
                parts[job.save.step] = PartReport(job.save.step, state, self._worker)
        is_writing = is_copying or self._writer.save is not None
        # A worker may have written several parts of one checkpoint; each gets its own report.
        further_parts = [
            parts[step]._replace(number=number)
            for step, (_, outcome) in self._parts.items()
            if outcome.part is not None
            for number in outcome.part.further
        ]
        return SaveReport(int(is_writing), self._interrupted_step, self.saved_step, [*parts.values(), *further_parts])

    def _report_of(self, outcome: Outcome) -> PartReport:
        """Return what the other members are told about this worker's part of a checkpoint: written, or failed."""
        if outcome.part is None:
            return PartReport(outcome.step, PartState.FAILED, self._worker, str(outcome.problem)[:PROBLEM_MAX])
        # The part's first three fields are its attempt, its number, and the number of parts.
        return PartReport(outcome.step, PartState.WRITTEN, self._worker, "", *outcome.part[:3])

    @property
    def _worker(self) -> str:
        return f"rank {self._recorder.identity.get('rank', 0)} on {os.uname().nodename}"

    def learn(self, step: int, reports: Sequence[Sequence[Any]], *, informs_user: bool) -> None:
        """Publish or give up pending checkpoints, according to the `save_report` of all members.

        If a worker's failure has cost a checkpoint, `step` is saved in its place, so call this before `step` is
        committed. `informs_user` is true on the one worker that prints the messages.
        """
        fates = self._follow(decide(reports), informs_user=informs_user)
        lost_step = fates.lost_step
        self.due_step = step if lost_step else None
        message = f"a failure has interrupted the checkpoint of step {lost_step}; step {step} is saved in its place"
        self._interruption = (lost_step, message) if 0 < lost_step < step and informs_user else None

    def finish_saves(self, group: Group, timeout_s: float | None = None) -> bool:
        """Wait until each pending checkpoint is complete or has failed. Collective.

        Returns False once no member's write has made progress for `timeout_s`.
        """
        informs_user = group.rank == 0
        idle_rounds = 0
        while True:
            if (writing := self._moving(timeout_s)) is not None:
                self._wait_a_moment(writing)
            began_s = SYSTEM.monotonic()
            reports, are_moving = zip(*gather_json(group, [self.save_report(), writing is not None]), strict=True)
            if any(are_moving):  # the launcher of a worker that waits for the others must wait, too
                self.patience.on_wait(SYSTEM.monotonic() - began_s)
            idle_rounds = 0 if any(are_moving) else idle_rounds + 1
            fates = self._follow(decide(reports), informs_user=informs_user)
            if fates.lost_step > self._failure[0]:  # newer than the last failed one; no later step may replace it
                self._failure = fates.lost_step, _not_written(fates.lost_step, "a worker has failed meanwhile")
            if fates.are_finished:
                return True
            if idle_rounds > IDLE_ROUNDS_MAX:
                parts = [PartReport(*part) for report in reports for part in SaveReport(*report).parts]
                # Report only the first part that is unfinished.
                running = [part for part in parts if part.state in (PartState.WRITING, PartState.COMPLETING)]
                for part in [part for part in running if part.step != self.saved_step][:1]:
                    why = f"{part.worker}: {_stalled(timeout_s or self.patience.quiet_max_s)}"
                    self._fail(part.step, why, informs_user=informs_user)
                return False

    def _follow(self, fates: CheckpointOutcomes, *, informs_user: bool) -> CheckpointOutcomes:
        """Act on what the members have agreed: report failed checkpoints, forget their parts, publish a ready one.

        Only the worker that has written the first part publishes it.
        """
        self.saved_step = max(self.saved_step, fates.saved_step)
        for step, why in fates.failed.items():
            self._fail(step, why, informs_user=informs_user)
        self._parts = {step: part for step, part in self._parts.items() if step in fates.open_steps}
        for step, (save, outcome) in self._parts.items():
            parts = fates.ready.get(step)
            if parts and parts[0] == self._report_of(outcome) and self._publisher.save is None:
                complete = partial(self._complete, outcome, parts)
                self._publisher.start(save, partial(self._outcome_of, save, complete))
        if fates.are_finished and not fates.lost_step:
            self._pending_step = 0
        return fates

    def _complete(self, written: Outcome, parts: Sequence[PartReport]) -> Outcome:
        """Publish a checkpoint whose parts are all written, waiting for a slow mount to show them here."""
        assert written.part is not None
        deadline = Deadline(storage.VISIBLE_S * self._waits_for_mounts)
        while self.saved_step < written.step:  # a later checkpoint deletes these parts
            try:
                return written.part.complete()
            except UnseenPart as unseen:
                if deadline.passed():
                    why = (
                        f"after {deadline.timeout_s:g} s it doesn't see the part that {parts[unseen.index].worker} "
                        f"has written to {unseen.folder}; all nodes must share that folder"
                    )
                    return Outcome(step=written.step, problem=why)
            time.sleep(storage.POLL_S)
        return Outcome(step=written.step)

    # -- what users are told ---------------------------------------------------------------------------------------

    @property
    def last_failure(self) -> str:
        """The message about the newest failed checkpoint; empty if that step or a later one has been saved since."""
        step, message = self._failure
        return message if step > self.saved_step else ""

    def tell_own_problems(self) -> bool:
        """Tell the user of this worker's failed writes, when it ends with an error and can't agree with the others.

        Returns whether there were any.
        """
        failed = decide([self.save_report()]).failed
        for step, why in failed.items():
            self._fail(step, why, informs_user=True)
            del self._parts[step]
        return bool(failed)

    def _fail(self, step: int, why: str, *, informs_user: bool) -> None:
        """Record that a step's checkpoint has failed; with `informs_user`, say so, unless that was just done."""
        failure = step, _not_written(step, why)
        if informs_user and failure != self._failure and not self._is_silent:
            tell_error(self._recorder, failure[1], reason=UNSAVED, step=step)
        # `_failure` keeps the step and the message of the newest failed checkpoint.
        if step >= self._failure[0]:
            self._failure = failure


@dataclass
class _Job:
    """A thread for one save at a time. `save` stays set until its outcome is taken."""

    save: Save | None = None
    writing: Writing[Outcome] | None = None

    def start(self, save: Save, work: Callable[[], Outcome]) -> None:
        self.save = save
        self.writing = Writing(work)

    @property
    def is_running(self) -> bool:
        return self.writing is not None and self.writing.is_alive()


def _stalled(quiet_s: float) -> str:
    return f"the storage has taken nothing for {quiet_s:g} s"


def _not_written(step: int, why: str) -> str:
    return f"checkpoint of step {step} was not written: {why}"


def describe_failure(error: Exception) -> str:
    return str(error) if isinstance(error, ElasWaveError) else f"{type(error).__name__}: {error}"
