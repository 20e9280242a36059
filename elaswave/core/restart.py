"""Restarts all workers of a running job, so that they resume from a checkpoint; their agents stay.

That follows a failure that the in-memory snapshots don't cover, silent data corruption, and a failed replay. The
script's own state must go back, too: its counters, schedulers and hooks. A resumed run has that right, so all workers
end, and their agents start them again. A file in the run folder tells these where to resume, until they commit a step.
In a script with several trainings, the earlier ones resume from the checkpoints of their last steps.
"""

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from elaswave.base import outages, patient_reads
from elaswave.base.files import write_file
from elaswave.base.topology import View
from elaswave.communicator.group import Group
from elaswave.communicator.nccl_faults import NcclFaults
from elaswave.communicator.reports import gather_json
from elaswave.core.checkpoints import Checkpoints
from elaswave.core.member_core import MemberCore
from elaswave.core.waiting import poll_views, wait_alone
from elaswave.errors import LaunchError, Unrecoverable
from elaswave.launch.bootstrap import EXIT_GOES_BACK
from elaswave.launch.worker import arrival, hidden_output, sandbox_hooks
from elaswave.run.event_fields import Left, WentBack
from elaswave.run.event_files import JsonlSink
from elaswave.run.events import GOES_BACK, Recorder, Severity
from elaswave.run.run_folder import GOING_BACK_FILE, LOST_STATES_FOLDER, of_all_trainings
from elaswave.run.telling import tell
from elaswave.state.checkpoint import folders

LACKS_WORKERS = "the script needs all its ranks to go on, and no replacement is coming"


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What the workers that end tell those that are started in their place."""

    checkpoint: str  # or a folder of checkpoints; empty: as `checkpoint.resume` says
    training: int = 0  # index of the script's training that the checkpoint is of
    old_workers: Sequence[str]  # the ids of those that end
    num_workers: int  # that are started
    needs_all: bool = False  # the script can't go on with fewer
    review: Mapping[str, Any] = field(default_factory=dict)  # for `recheck.rollback`

    def has_all_workers(self, view: View) -> bool:
        """Return whether a view has as many restarted workers as were asked for; the old ones don't count."""
        return len({*view.worker_ids()} - {*self.old_workers}) >= self.num_workers


class Restart:
    """One worker's part in restarting all workers from a checkpoint.

    Attributes:
        request: the request for which this process was started, until the job has committed a step.
    """

    def __init__(self, member: MemberCore, checkpoints: Checkpoints, nccl_faults: NcclFaults) -> None:
        """Read the restart request for which this process was started, if any; without a launcher there is none."""
        self._member = member
        self._checkpoints = checkpoints
        self._nccl_faults = nccl_faults
        self._folder = None if member.client.fileno() is None else arrival.first_folder()
        request = patient_reads.wait_out(self._read_request)
        self.request = None if request is None or member.client.worker_id in request.old_workers else request

    @property
    def is_possible(self) -> bool:
        """Whether an agent would start this worker again."""
        return self._folder is not None

    @property
    def num_coming(self) -> int:
        """The number of replacements that are not members of this worker's view yet."""
        client = self._member.client
        view = self._member.entered_view
        return len(client.expected_ranks - {*view.ranks()})

    def agree_on_coming(self, group: Group) -> int:
        """Return how many replacements are on their way, as the highest count that any member knows. Collective."""
        return max(gather_json(group, self.num_coming))

    @property
    def finds_last_step(self) -> bool:
        """Whether a restart on this node would lose no step."""
        newest = self._checkpoints.newest()
        return (folders.step_of(newest) if newest else self._checkpoints.origin_step) == self._member.step

    @property
    def follows_lost_state(self) -> bool:
        """Whether the job goes back to a checkpoint by itself after a failure that the snapshots don't cover."""
        return self._member.config.checkpoint.resume == folders.AUTO and self._checkpoints.are_on

    @property
    def checkpoint(self) -> str:
        """The checkpoint or folder from which this training resumes after a restart.

        If it is empty, `checkpoint.resume` decides.
        """
        if self.request is None:
            return ""
        if self.request.training == self._member.training_index:
            return self.request.checkpoint
        return "" if self._checkpoints.newest() is None else str(self._checkpoints.folder)

    # -- the workers that end ----------------------------------------------------------------------------------

    def ask(self, request: Request) -> None:
        """Write the restart request to the run folder. Every worker does so, as any may fail."""
        assert self._folder is not None
        write_file(self._folder / GOING_BACK_FILE, json.dumps(asdict(request)))

    def follow_others(self) -> None:
        """End this process for a restart, if other workers have requested one that it doesn't know of yet.

        It misses a request while it is interrupted, or has no state.
        """
        if outages.attempt(self._read_request, None) not in (None, self.request):  # no recovery waits for storage
            self.end_process()

    def end_process(self) -> NoReturn:
        """Leave the job, and exit with the status that makes the agent start this worker again.

        The script's exit handlers don't run, as they might save a model that is wrong.
        """
        member = self._member
        member.client.depart()
        member.recorder.emit(Left, step=member.step, reason=GOES_BACK)
        member.client.close()
        member.recorder.close()
        hidden_output.show_output()
        os._exit(EXIT_GOES_BACK)

    def after_lost_state(self, error: Unrecoverable) -> NoReturn:
        """Handle a failure that has lost training state: restart all workers from the newest checkpoint, or raise.

        They restart only if the job is set to resume by itself, or NCCL has crashed.
        """
        member = self._member
        has_trained = member.has_committed_step or member.training_index
        if has_trained and self._nccl_faults.has_crashed():
            self.go_back("the state was lost after a crash inside NCCL", error, num_coming=self.num_coming)
        if not (self.follows_lost_state and has_trained):
            raise error
        self.go_back("the failed workers held all snapshots of some state", error)

    def go_back(self, why: str, error: Exception, *, num_coming: int = 0, needs_all: bool = False) -> NoReturn:
        """Restart all workers from the newest checkpoint; this process exits, and its agent starts it again.

        Args:
            why: the reason, for the user.
            error: what is raised instead if a restart is impossible, or was tried too often.
            num_coming: replacements that are no members yet, and without which the new workers must not begin.
            needs_all: the script can't go on with fewer workers.
        """
        member = self._member
        if self._folder is None or member.view is None:
            raise error
        self.follow_others()
        *earlier_folders, run_folder = of_all_trainings(self._folder)
        training = len(earlier_folders)
        checkpoints, recorder = self._of_training(training, run_folder)
        checkpoints.wait()
        newest = checkpoints.newest()
        origin = checkpoints.origin if newest is None else checkpoints.folder  # in a folder, damaged ones are skipped
        step = checkpoints.origin_step if newest is None else folders.step_of(newest)
        ids = member.view.worker_ids()
        try:
            is_first, earlier_tries = self._count_try(run_folder, step)
            if 0 < member.config.elasticity.tries <= earlier_tries:
                error.add_note(
                    f"elaswave: the job has gone back to step {step} {earlier_tries} times (elasticity.tries)"
                )
                raise error
            request = Request(
                checkpoint=str(origin or ""),
                training=training,
                old_workers=[*ids],
                num_workers=len(ids) + num_coming,
                needs_all=needs_all,
            )
            self.ask(request)
        except OSError:
            raise error from None
        if origin is None:
            sandbox_hooks.active.forget_training(training)
        if is_first:
            where = f"the checkpoint of step {step}" if step else "its beginning, as it has written no checkpoint"
            who = f"training {training + 1}" if training else "the job"
            message = f"{why}; {who} goes back to {where}"
            fields = {"step": member.step, "to": step, "epoch": member.entered_epoch}
            tell(recorder, WentBack, message=message, severity=Severity.WARNING, has_lost_state=True, **fields)
            if not self.follows_lost_state:  # otherwise the settings tell that trainings resume
                self._note_going_back(earlier_folders, message)
        self.end_process()

    def _note_going_back(self, run_folders: Sequence[Path], message: str) -> None:
        """Record the restart from a checkpoint in the event logs of the script's earlier trainings."""
        for training, run_folder in enumerate(run_folders):
            checkpoints, recorder = self._of_training(training, run_folder)
            step = 0 if (newest := checkpoints.newest()) is None else folders.step_of(newest)
            recorder.emit(
                WentBack,
                message=message,
                severity=Severity.WARNING,
                has_lost_state=True,
                step=step,
                to=step,
                epoch=self._member.entered_epoch,
            )
            recorder.close()

    def _of_training(self, training: int, run_folder: Path) -> tuple[Checkpoints, Recorder]:
        """Return the checkpoints and the event recorder of one of the script's trainings.

        That may not be this worker's: if all workers have failed in a later training, the new ones are still in the
        first.
        """
        member = self._member
        if training == member.training_index:
            return self._checkpoints, member.recorder
        recorder = Recorder((JsonlSink(run_folder, worker_id=member.client.worker_id),), member.recorder.identity)
        checkpoints = Checkpoints(member.config, run_folder, recorder)
        checkpoints.set_training(training)
        return checkpoints, recorder

    def _count_try(self, run_folder: Path, step: int) -> tuple[bool, int]:
        """Count an attempt to roll back to the checkpoint of `step`, by a marker file in the run folder.

        Returns whether this worker is the first to go back from its view, and how often the job went to `step` before.
        """
        folder = run_folder / LOST_STATES_FOLDER
        folder.mkdir(exist_ok=True)
        mark = folder / f"step-{step}-view-{self._member.entered_epoch}"
        earlier_tries = sum(other != mark for other in folder.glob(f"step-{step}-*"))
        try:
            mark.touch(exist_ok=False)
        except FileExistsError:
            return False, earlier_tries
        return True, earlier_tries

    # -- the workers that are started for them -----------------------------------------------------------------

    def _read_request(self) -> Request | None:
        """Return which checkpoint to resume from, as the workers have recorded before a restart; None if none has."""
        if self._folder is None:
            return None
        try:
            return Request(**json.loads((self._folder / GOING_BACK_FILE).read_text()))
        except FileNotFoundError:
            return None

    def await_others(self) -> None:
        """Wait for the other workers of a restart, once this worker has a rank.

        All begin together, as in a new job: a model may be too large for the first few.
        """
        if self.request is None or patient_reads.wait_out(self._read_request) is None:
            self.request = None  # the restart has ended while this worker was a spare
            return
        member = self._member
        member.set_begun(False)
        view = self._await_view(self.request)
        if view is None and self.request.needs_all:
            raise LaunchError(f"{LACKS_WORKERS}. {self._checkpoints.advice()}")
        member.views.agree_on_next(view or member.client.newest_view)

    def _await_view(self, request: Request) -> View | None:
        """Wait until all restarted workers have joined; return that membership (view), or None if they don't come."""
        member = self._member
        client = member.client
        settings = member.config.elasticity
        limit_s = settings.wait_for_workers_s + settings.start_timeout_s * request.needs_all

        def is_over() -> bool:
            are_coming = len(client.expected_ranks) >= request.num_workers
            return any(map(request.has_all_workers, member.newer_views)) or not are_coming

        wait_alone(member, is_over, partial(poll_views, member), limit_s)
        return next(filter(request.has_all_workers, member.newer_views), None)

    def note_commit(self) -> None:
        """Delete the restart request, as the restarted job has committed a step."""
        if self.request is not None and self._folder is not None:
            self.request = None
            patient_reads.wait_out(partial((self._folder / GOING_BACK_FILE).unlink, missing_ok=True))
