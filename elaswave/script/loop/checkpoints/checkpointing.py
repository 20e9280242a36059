"""Decides when a training loop saves its state."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from elaswave.base import omissions
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.checkpoints.refusals import LateRefusal
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.running.values import RunningValues
from elaswave.script.replay.steps import ReplayedSteps

LACKS_VARIABLES = "the checkpoint lacks the script's own variables, so a resume from it needs elasticity.may_lose"


class Checkpointing:
    """Decides when a loop saves a checkpoint, and holds what a resumed run has read from one.

    Attributes:
        is_owed: a checkpoint was due while a rank was missing.
        values_at_end: the script's variables from before the code that follows a loop, or a framework's last hooks;
            None until `keep_values`.
        late_refusal: saves when a refusal or an error of the script ends the job.
        loaded_state: the state in the checkpoint that an initial worker has read, until the loop that it belongs to has
            begun.
        inherited_script_state: the script's own values in that checkpoint, kept for as long.
        older_batches_per_step: the batches per step of a checkpoint that doesn't name its next batch; 0 if that is
            unknown.
    """

    def __init__(self, loop: LoopCore, replayed: ReplayedSteps, running: RunningValues) -> None:
        """Set up a training loop's checkpoint decisions, including the saves after its last step and after an error."""
        self._loop = loop
        self._verification = replayed.verification
        self._running = running
        self.is_owed = False
        self.values_at_end: Any = None
        self.late_refusal = LateRefusal(loop, replayed.unfinished, running)
        self.loaded_state: Mapping[str, Any] | None = None
        self.inherited_script_state: Mapping[str, Any] = {}
        self.older_batches_per_step = 0

    def save_if_due(self) -> None:
        """Save a checkpoint after a step if one is due, and let the check of resumed runs record the step."""
        loop = self._loop
        self._verification.record(is_noisy=loop.gradients.is_noisy)
        if loop.member.checkpoints.is_due(loop.member.step):
            self._verification.note_checkpoint()
            self.save_step()

    def save_step(self) -> None:
        """Save a checkpoint of the last step; all active workers call this, and retry after a failure.

        A failed rank has not ended the step, so the checkpoint is then postponed until its replacement has joined.
        """
        loop = self._loop

        def attempt() -> None:
            self.is_owed = bool(loop.ranks.missing)
            if self.is_owed:
                return
            if loop.saver.in_background:
                self._write_state(lambda: loop.saver.start_saving(loop.status.weights_digest))
            else:
                self._write_state(loop.saver.write_step)
                loop.member.checkpoints.finish_saves(loop.workers.group)

        loop.workers.run_together(attempt)

    def save_last(self) -> None:
        """Save the state when no further step follows, if checkpoints are on and it is not saved yet."""
        loop = self._loop
        if loop.member.checkpoints.is_unsaved(loop.member.step, loop.workers.group):
            write = partial(self._write_state, loop.saver.write_step)
            loop.member.checkpoints.write_last(loop.member, write, loop.workers.group)
        loop.member.ownership.check()
        if loop.workers.is_first:
            loop.member.checkpoints.drop_older()

    def keep_values(self) -> None:
        """Snapshot the script's variables for checkpoints, as a resumed run repeats the code that follows."""
        loop = self._loop
        if not loop.is_catching_up:
            with omissions.tolerated(LACKS_VARIABLES):
                self.values_at_end = loop.script.stored()
        loop.ranks.keep_values()

    def keep_loop_end(self) -> None:
        """Snapshot the variables at the end of a loop, if a checkpoint of its last step may be written later."""
        may_be_saved = self._loop.member.checkpoints.saves_at_end or this_worker.is_unedited
        if may_be_saved and self.values_at_end is None:
            self.keep_values()

    def keep_failed_step(self) -> None:
        """Snapshot the variables when an error leaves the script's own loop, as it may end their function, too."""
        loop = self._loop
        if loop.status.kind.driver is not Driver.JOB_STEPS or loop.is_catching_up or not loop.engine.computes_alone:
            return
        if not loop.has_updated_in_step:
            self._running.take_back()
        self.keep_values()

    def _write_state(self, write: Callable[[], None]) -> None:
        """Gather the ranks' variables and the state, and call `write` on the workers that write checkpoints.

        Collective.
        """
        loop = self._loop
        loop.ranks.collect()
        with loop.engine.whole_state():
            if loop.engine.writes_checkpoints:
                write()
