"""What a loop writes for readers of the run folder: its config, and the events of its steps."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from elaswave.base import omissions
from elaswave.base.background_writes import background
from elaswave.config import ENDLESS, LOOP_MODEL_NAME, Numerics
from elaswave.config.readers import note_as_read
from elaswave.core.member import Member
from elaswave.run.event_fields import Ballot, Commit, CommitFields, Metrics, RecheckFields, SizeFields, SnapshotFields
from elaswave.run.events import as_fields
from elaswave.run.run_folder import CONFIG_FILE, write_config
from elaswave.script.data.epochs import Epochs
from elaswave.script.loop.data import LoopData
from elaswave.script.loop.main_worker.trackers import Trackers
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.loop.status import LoopStatus
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.variables.script import Script
from elaswave.state.numerics.digests import Digests

LACKS_STEPS = "the run's events lack some steps"


class Reports:
    """Writes a loop's config and the events of its steps to the run folder.

    Attributes:
        trackers: the runs of the script's experiment trackers.
    """

    _epochs: Epochs

    def __init__(
        self, member: Member, workers: ActiveWorkers, script: Script, status: LoopStatus, data: LoopData
    ) -> None:
        """Prepare to write a loop's config and step events to the run folder, and to follow experiment trackers."""
        self._member = member
        self._workers = workers
        self._script = script
        self._status = status
        self._data = data
        self.trackers = Trackers(member.training_index)
        self._loop_number = 0  # 0 while the loop may be the whole training
        self.voted_epoch = 0  # the membership epoch of the job's last ballots
        self._batches_per_step = 0  # as the config first had it
        self._first_last_step = -1  # the last step, as first planned; -1 until then
        self._own_batches: list[int] = []
        self.loaded_step = -1  # of a checkpoint that the script has loaded itself
        self.snapshot_fields: SnapshotFields = {}  # of the next commit

    def update_config(self, steps: int | None = None) -> None:
        """Update the config: it has the last step of the present loop, or the given number of steps."""
        member = self._member
        # A loop over a prepared loader is one epoch, and only the script knows how many follow.
        self._loop_number = self._status.index + 1 if self._status.index or self._script.is_batchwise else 0
        self._epochs = epochs = self._data.epochs
        self._first_last_step = epochs.last_step if self._first_last_step < 0 else self._first_last_step
        self._batches_per_step = self._batches_per_step or epochs.batches_per_step
        last_step = epochs.last_step if steps is None else steps
        sizes = {"steps": last_step, "train_batch_size": self._batches_per_step, "micro_batch_size": 1}
        model = member.config.model.model_copy(update={"name": LOOP_MODEL_NAME})
        training = member.config.training.model_copy(update=sizes)
        note_as_read(training, only=sizes)  # a setting that says what the loop does anyway is followed
        member.set_config(member.config.model_copy(update={"model": model, "training": training}))
        if member.run_folder is not None and (
            self._workers.is_first or (member.view is None and member.starts_as_main)
        ):
            write = partial(write_config, member.run_folder, member.config.model_dump(mode="json"))
            background.write(member.run_folder / CONFIG_FILE, write)

    @omissions.tolerated(LACKS_STEPS)
    def record_ballot(self, step: StepState, own_batches: list[int]) -> None:
        """Emit the event that lists which micro-batches this worker has contributed to a step, before its commit."""
        self._own_batches = own_batches
        self.voted_epoch = self._member.entered_epoch
        gradient_spans = [(number, 0, 1) for number in own_batches]  # layers 0 to 1: the model counts as one layer
        fields = self._size_fields(step)
        self._member.recorder.emit(
            Ballot, step=step.number, epoch=self.voted_epoch, losses=own_batches, gradients=gradient_spans, **fields
        )

    @omissions.tolerated(LACKS_STEPS)
    def record_commit(
        self,
        step: StepState,
        weight_digests: Digests,
        step_s: float,
        num_rechecked: int,
        when_counted: Callable[[Callable[[], None]], None],
    ) -> None:
        """Write the events of a committed step and of what the script has logged.

        `when_counted` gets the function that writes them, and has it called once no failure can take the step back.
        They are written later if a device still digests the weights.
        """
        member = self._member
        is_exact = member.config.training.numerics is not Numerics.FAST
        rechecked: RecheckFields = {"rechecked": num_rechecked} if num_rechecked else {}
        record = partial(
            member.recorder.emit,
            Commit,
            step=step.number,
            epoch=member.entered_epoch,
            voted=self.voted_epoch,
            loss=member.loss if math.isfinite(member.loss) else None,
            micro_batches=self._own_batches,
            step_s=step_s,
            **self._size_fields(step),
            **self._end_fields(),
            **rechecked,
            **self.snapshot_fields,
            **member.device_usage(),
            **member.collective_backend.event_fields(),
        )
        logged = {name: value for name, value in step.means.items() if name != "loss" and name[:1] != "_"}

        @omissions.tolerated(LACKS_STEPS)
        def write_events() -> None:
            with suppress(RuntimeError):  # of a device that has failed; its next use raises it again
                record(
                    digest=f"{weight_digests.total:016x}" if is_exact else None
                )  # fast sums give other bits in every run
            if logged:
                member.recorder.emit(Metrics, step=step.number, **as_fields(logged))

        when_counted(write_events)
        if not is_exact or weight_digests.are_known:
            member.recorder.flush_deferred()

    def _size_fields(self, step: StepState) -> SizeFields:
        """Return the event field with the number of batches in a step, if the config says something else."""
        return {} if len(step.batches) == self._batches_per_step else {"of": len(step.batches)}

    def _end_fields(self) -> CommitFields:
        """Return the commit's fields that say which loop it is, and whether the step follows a loaded checkpoint.

        They also have the loop's last step, if that is known and the config says something else.
        """
        epochs = self._epochs
        is_new = self._loop_number or epochs.ends_with_data or epochs.last_step != self._first_last_step
        fields: CommitFields = {"loop": self._loop_number} if self._loop_number else {}
        if self._member.step == self.loaded_step + 1:
            fields["loaded"] = True
        if is_new and epochs.last_step - epochs.steps_before < ENDLESS:
            fields["last"] = epochs.last_step
        return fields
