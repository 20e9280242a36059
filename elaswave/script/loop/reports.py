"""What a loop writes for readers of the run folder: its config, and the events of its steps."""

import math
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from elaswave.config import ENDLESS, LOOP, Numerics
from elaswave.run.event_fields import Ballot, Commit, CommitFields, RecheckFields, SizeFields
from elaswave.run.run_folder import write_config
from elaswave.script.data.epochs import Epochs
from elaswave.state.numerics.digests import Digests

if TYPE_CHECKING:
    from elaswave.core.member import Member
    from elaswave.script.loop.step import Step
    from elaswave.script.loop.workers import ActiveWorkers


class Reports:
    _epochs: Epochs

    def __init__(self, member: "Member", workers: "ActiveWorkers") -> None:
        self._member = member
        self._workers = workers
        self._loop = self._per_step = self._voted = 0
        self._last = -1
        self._own_batches: list[int] = []

    def describe(self, loop: int, epochs: Epochs, steps: int | None = None) -> None:
        """Update the config: it has the last step of the present loop, or the given number of steps."""
        member = self._member
        self._loop = loop
        self._epochs = epochs
        self._last = epochs.last if self._last < 0 else self._last
        self._per_step = self._per_step or epochs.per_step
        last = epochs.last if steps is None else steps
        sizes = {"steps": last, "train_batch_size": self._per_step, "micro_batch_size": 1}
        model = member.config.model.model_copy(update={"name": LOOP})
        training = member.config.training.model_copy(update=sizes)
        member.config = member.config.model_copy(update={"model": model, "training": training})
        if member.run_folder is not None and (
            self._workers.is_first or (member.view is None and member.starts_as_main)
        ):
            with suppress(OSError):  # a full disk must not end the training
                write_config(member.run_folder, member.config.model_dump(mode="json"))

    def ballot(self, step: "Step", own_batches: list[int]) -> None:
        """Record which batches this worker has put into the sums, before they count."""
        self._own_batches = own_batches
        self._voted = self._member.entered_epoch
        places = [(number, 0, 1) for number in own_batches]
        fields = self._size(step)
        self._member.recorder.emit(
            Ballot, step=step.number, epoch=self._voted, losses=own_batches, gradients=places, **fields
        )

    def commit(self, step: "Step", weighed: Digests, step_s: float, num_rechecked: int) -> None:
        """Record a committed step, and what the script has logged; later if a device still weighs the weights."""
        member = self._member
        exact = member.config.training.numerics is not Numerics.FAST
        rechecked: RecheckFields = {"rechecked": num_rechecked} if num_rechecked else {}
        record = partial(
            member.recorder.emit,
            Commit,
            step=step.number,
            epoch=member.entered_epoch,
            voted=self._voted,
            loss=member.loss if math.isfinite(member.loss) else None,
            micro_batches=self._own_batches,
            step_s=step_s,
            **self._size(step),
            **self._end(),
            **rechecked,
            **member.device_usage(),
            **member.carrier.event_fields(),
        )
        others = {name: value for name, value in step.means.items() if name != "loss" and name[:1] != "_"}

        def tell() -> None:
            with suppress(RuntimeError):  # of a device that has failed; its next use raises it again
                record(digest=f"{weighed.total:016x}" if exact else None)  # fast sums give other bits in every run
            if others:
                member.log_values(others)

        member.recorder.defer(tell)
        if not exact or weighed.are_known:
            member.recorder.flush_deferred()

    def _size(self, step: "Step") -> SizeFields:
        """The number of batches in a step, if the config says something else."""
        return {} if len(step.batches) == self._per_step else {"of": len(step.batches)}

    def _end(self) -> CommitFields:
        """The last step of the loop, if it is known and the config says something else."""
        epochs = self._epochs
        is_new = self._loop or epochs.by_end or epochs.last != self._last
        return {"last": epochs.last} if is_new and epochs.last - epochs.before < ENDLESS else {}
