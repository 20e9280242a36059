"""Saves a loop's state when an error ends its job, or a refusal after it has trained too much to begin again.

One worker alone may be refused or fail, at any line. So the workers have no group here, and use files in the run
folder.

A worker with an error waits up to 2 s to hear whether the job ends, and the others wait for it. If the main worker
fails after a training loop, it saves in any case. What is saved depends on the job:

- Unsharded: the state as the script has left it. The step counts if the optimizer has stepped; see `unfinished_step`
  for the rest of its lines. If that checkpoint fails, `weights.pt` is saved in the run folder.
- Sharded: within a step, the last snapshot. After an error, that needs all workers.
- After a training with ZeRO-1 or 2, and with `job.keep(..., copies=)`, the optimizer's state is out of reach: only
  `weights.pt`.
- If the script has dropped the objects of its training, or its model is still sharded after `with ew.join()`: nothing.
"""

import sys
import time
import weakref
from collections.abc import Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from elaswave.base import omissions
from elaswave.base.clock import Deadline
from elaswave.base.log import worker_log
from elaswave.core.checkpoint_writer import describe_failure
from elaswave.core.standstill import Standstill, Way, choose_way
from elaswave.core.waiting import POLL_S
from elaswave.errors import ConfigError, DeadlineExceeded, ElasWaveError, LaunchError, NumericsError
from elaswave.launch.command import short_path
from elaswave.launch.worker import exit_report
from elaswave.launch.worker.exit_report import is_refusal, report_of
from elaswave.launch.worker.status import FALLBACK_STEPS_MAX, this_worker
from elaswave.run.events import StepPart
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.running.values import RunningValues
from elaswave.script.replay.unfinished_step import UnfinishedStep
from elaswave.script.variables import losses
from elaswave.state.checkpoint import kept_file
from elaswave.state.placeholders import is_sharded

REFUSED_FILE = "refused"  # in the run folder: the job is ending, and a worker has begun to save
FAILED_FILE = "failed"  # in the run folder: the script has raised an error in a worker
VERDICT_S = 2.0  # how long a worker with an error waits to hear that the job ends; the others wait as long for it
CHANGE_REFUSED = "Change what is refused, and continue with"
MEND_ERROR = "If the job ends with this error, mend it, and continue with"
RESUME = "To resume"
WEIGHTS_FILE = "weights.pt"


class LateRefusal:
    """Saves the last step, or at least the weights, when a refusal or an error of the script ends the job."""

    def __init__(self, loop: LoopCore, unfinished: UnfinishedStep, running: RunningValues) -> None:
        self._loop = loop
        self._unfinished = unfinished
        self._running = running
        self._is_done = False
        self._remedy = CHANGE_REFUSED

    def watch(self) -> None:
        """Install the handler that saves a checkpoint on an uncaught error, once this worker has the state.

        The script may be rejected as not elastic after the training, too. The handler doesn't keep the training in
        memory.
        """
        exit_report.on_uncaught_error = partial(_save_if_alive, weakref.ref(self))
        member = self._loop.member
        if "script" in member.checkpoints.code and not member.is_in_with_block:
            exit_report.report_uncaught_errors()  # also without a launcher; but never in a notebook

    def save_uncaught(self, error: BaseException) -> None:
        """Call `save` for an uncaught error, unless a worker's failure may have caused it.

        This can't wait until the job is left: one that a framework holds is left only at the process's exit.
        """
        if not self._loop.engine.may_stem_from_failure(error):
            self.save(error)

    def save(self, error: BaseException) -> None:
        """Write an emergency checkpoint for a script that ends with an error, if that error ends the job.

        The cause may be a refusal (elaswave rejects the script as not elastic) or an error, here or in another worker.
        """
        member = self._loop.member
        settings = member.config.checkpoint
        is_wanted = bool(settings.every_steps) or settings.save_last or omissions.is_of_bookkeeping(error)
        if member.run_folder is not None or is_wanted:
            if isinstance(error, ElasWaveError):
                is_wanted = True
            elif this_worker.is_unedited:
                is_wanted = member.step >= FALLBACK_STEPS_MAX
        has_state = self._has_state and not (member.has_left and isinstance(error, SystemExit))
        standstill = Standstill(error=error, has_state=has_state, is_unsaved=not self._is_done, is_wanted=is_wanted)
        if choose_way(standstill) is Way.END:
            return
        with _telling_failure():
            self._unfinished.note_error(error)
            folder = self._make_run_folder()
            if isinstance(error, ElasWaveError):
                self._save_after_refusal(folder, error)
            else:
                self._is_done = True
                self._save_after_error(folder, error)

    def _make_run_folder(self) -> Path:
        folder = self._loop.member.checkpoints.choose_run_folder()
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def save_in_recovery(self) -> None:
        """Save the last state, as the job stops or gives up while it lacks workers."""
        member = self._loop.member
        settings = member.config.checkpoint
        is_wanted = bool(settings.every_steps) or settings.save_last
        if (
            choose_way(Standstill(has_state=self._has_state, is_unsaved=not self._is_done, is_wanted=is_wanted))
            is Way.SAVE
        ):
            self._is_done = True
            self._remedy = RESUME
            with _telling_failure():
                folder = self._make_run_folder()
                self._save_own_part(folder, is_first=_create(self._saved_file(folder)))

    @property
    def _has_state(self) -> bool:
        loop = self._loop
        return loop.member.has_committed_step and (loop.status.step_is_abandoned or not loop.is_catching_up)

    def _save_after_refusal(self, folder: Path, error: ElasWaveError) -> None:
        """Save the last state if the job ends because the script was rejected as not elastic, or has failed elsewhere.

        Marker files in the run `folder` say what has happened in other workers. Nothing is saved if the rejected script
        may still fall back to a run without elasticity.
        """
        if isinstance(error, NumericsError):
            (folder / FAILED_FILE).touch()
        # Without a marker, a LaunchError may stem from a damaged state, or follow a save of all workers.
        has_ended_by_error = type(error) in (LaunchError, NumericsError) and (folder / FAILED_FILE).exists()
        is_refused = is_refusal(error) or (folder / REFUSED_FILE).exists()
        if has_ended_by_error or (is_refused and not (this_worker.is_unedited and this_worker.may_fall_back)):
            self._is_done = True
            self._remedy = MEND_ERROR if has_ended_by_error else CHANGE_REFUSED
            if isinstance(error, ConfigError) and error.key == losses.SETTING:
                self._let_main_worker_begin(folder)
            self._save_last(folder)

    def _let_main_worker_begin(self, folder: Path) -> None:
        """Wait briefly for the main worker to begin the save: all are refused, and only it may have the variable."""
        deadline = Deadline(VERDICT_S)
        while not (self._loop.is_main or deadline.passed() or (folder / REFUSED_FILE).exists()):
            time.sleep(POLL_S)

    def _save_after_error(self, folder: Path, error: BaseException) -> None:
        """Save the state after the script's error, if the job ends with it or may end without repeating that code."""
        loop = self._loop
        self._remedy = MEND_ERROR
        with suppress(OSError):
            (folder / FAILED_FILE).touch()
        if loop.member.has_finished or self._ends_job(error):
            self._save_last(folder)
        elif this_worker.is_main and loop.status.present_step is None and loop.engine.computes_alone:
            # After a loop the others may end the job without repeating what has failed here.
            self._save_own_part(folder, is_first=_create(self._saved_file(folder)))

    def _ends_job(self, error: BaseException) -> bool:
        """Report the script's error, wait briefly for the job's decision, and return whether the job ends with it.

        Of workers that fail together, the last one learns that decision.
        """
        client = self._loop.member.client
        client.report_error(report_of(error).error)
        try:
            if self._has_other_holders:
                client.wait_view(sys.maxsize, Deadline(VERDICT_S))  # no such view comes; it raises if the job ends
        except LaunchError:
            return True
        except DeadlineExceeded:
            pass
        except ElasWaveError:  # the job goes on without this worker
            return False
        return not self._has_other_holders

    @property
    def _has_other_holders(self) -> bool:
        """Whether another worker with the state is still in the job."""
        workers = self._loop.workers
        return bool({*workers.ids} & {*self._loop.member.client.newest_view.worker_ids()} - {workers.own_id})

    def _saved_file(self, folder: Path) -> Path:
        """Return the file in the run folder that marks the present step as saved after a script's error."""
        return folder / f"{FAILED_FILE}-after-step-{self._loop.member.step}"

    def _save_last(self, folder: Path) -> None:
        """Mark in the run folder that the job ends, and save this worker's part of the last state.

        An unsharded state is saved only by the first worker that comes here.
        """
        is_first = _create(folder / REFUSED_FILE) and not self._saved_file(folder).exists()
        self._save_own_part(folder, is_first=is_first)

    def _save_own_part(self, folder: Path, *, is_first: bool) -> None:
        """Save this worker's part of the last state.

        That is its shard; or if it `is_first`, the unsharded state, or failing that the weights.
        """
        engine = self._loop.engine
        member = self._loop.member
        member.checkpoints.stop_estimate.begin_saving()
        if not member.has_finished:
            member.liveness.note_point(member.step, StepPart.SNAPSHOT)  # a slow checkpoint is no hang
            self._loop.ranks.collect_through_files(folder, VERDICT_S * is_first)
        if not engine.computes_alone and not member.has_finished:  # each has a snapshot of its shard
            engine.forget_pending_step()
            self._loop.move_to(self._loop.saver.step)
            self._save_checkpoint("")
        elif is_first and engine.has_whole_state:
            try:
                self._save_checkpoint(self.close_open_step())
            finally:
                if member.checkpoints.saved_step != member.step:
                    self._save_weights(folder / WEIGHTS_FILE)
        elif is_first:
            self._save_weights(folder / WEIGHTS_FILE)

    def close_open_step(self) -> str:
        """Count or drop an unfinished step before a last checkpoint, and return a caveat for the message.

        A replicated state has no snapshot, so the step counts if it has changed the weights.
        """
        loop = self._loop
        step = loop.status.present_step
        if step is None:
            return ""
        if not (step.whole and loop.has_updated_in_step):
            if step.passes and not step.whole:
                loop.buffers.end_batch(None)
            self._running.take_back()
            self._unfinished.store(step.number, has_updated=False)
            is_undone = loop.ranks.are_collected and not step.whole
            return "" if is_undone else f", with what the script has changed in step {step.number}"
        loop.move_to(step.number, next_batch=step._next_batch)
        if self._unfinished.store(step.number, has_updated=True):
            return ", without what the script would still have computed from the model in that step"
        return ", without what the script would still have changed in that step"

    def write_checkpoint(self) -> None:
        """Write the last checkpoint of this job, also if it writes no others. No older one is removed for it."""
        self._is_done = True
        self._loop.member.checkpoints.keep_all()
        self._loop.ranks.save_last_step(self._loop.saver.save)

    def _save_checkpoint(self, caveat: str) -> None:
        """Write the last checkpoint, and log the command that resumes from it.

        Of several writers, the last one completes the checkpoint, and tells of it.
        """
        member = self._loop.member
        checkpoints = member.checkpoints
        self.write_checkpoint()
        if checkpoints.saved_step == member.step:
            command = checkpoints.resume_command(checkpoints.newest() or checkpoints.origin or "auto", after_edit=True)
            worker_log.error(f"step {member.step} is saved{caveat}. {self._remedy}: {command}")

    def _save_weights(self, path: Path) -> None:
        """Save only the weights, as the rest of the state is gone, lies with other workers, or can't be stored."""
        kept = self._loop.kept
        saved = "the sharded state can't be saved after its job has ended"
        if not any(is_sharded(parameter) for module in kept.modules for parameter in module.parameters()):
            weights = [module.state_dict() for module in kept.modules]
            self._loop.member.checkpoints.watch(partial(kept_file.save, path, weights))
            saved = f"the trained weights are in {short_path(path)}, as a list with the state_dict of each model"
        worker_log.error(f"{saved}. {self._loop.member.checkpoints.advice()}")


@contextmanager
def _telling_failure() -> Generator[None]:
    """Log the error of a save in place of raising it, as it must not hide the error that ends the job."""
    try:
        yield
    except Exception as failure:
        worker_log.error(f"the state could not be saved: {describe_failure(failure)}")


def _save_if_alive(reference: weakref.ref[LateRefusal], error: BaseException) -> None:
    if (refusal := reference()) is not None:
        refusal.save_uncaught(error)


def _create(path: Path) -> bool:
    """Create an empty file, and return False if it exists already."""
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True
