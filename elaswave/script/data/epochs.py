"""Divides the batches of the data into steps.

Epochs may differ in length, so only the present one is known exactly.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from elaswave.config import ENDLESS
from elaswave.errors import ConfigError

BatchPosition = tuple[int, int]  # epoch, and number of the batch in it


@dataclass(frozen=True, slots=True, kw_only=True)
class Epochs:
    """The steps of one loop, from a known position on."""

    steps_before: int  # number of the last step before the loop; 0 when there was none
    batches_per_step: int
    last_done_step: int  # number of the last step before `next_batch`
    next_batch: BatchPosition
    epoch_size: int | None  # batches in this epoch, also assumed for later ones; None if unknown
    stop_epoch: int | None = None  # the loop ends before this epoch; None if it ends with step `final_step`
    final_step: int | None = None
    ends_with_data: bool = False  # the loop is one pass over data of unknown length

    @property
    def last_step(self) -> int:
        """The number of the loop's last step; an estimate while epochs that may differ in length are to come."""
        if self.stop_epoch is None:
            return self.steps_before + ENDLESS if self.final_step is None else self.final_step
        epoch, number = self.next_batch
        if epoch >= self.stop_epoch or self.epoch_size is None:
            return self.last_done_step
        steps_in_epoch = math.ceil((self.epoch_size - number) / self.batches_per_step)
        steps_per_epoch = math.ceil(self.epoch_size / self.batches_per_step)
        return self.last_done_step + steps_in_epoch + (self.stop_epoch - epoch - 1) * steps_per_epoch

    def batches_of(self, step: int) -> tuple[int, range]:
        """Return the epoch of a step, and the numbers of its batches there. The epoch's last step may have fewer.

        The step must belong to the present epoch.
        """
        epoch, number = self.next_batch
        start = number + (step - self.last_done_step - 1) * self.batches_per_step
        stop = start + self.batches_per_step
        return epoch, range(start, stop if self.epoch_size is None else min(self.epoch_size, stop))

    def upcoming_batches(
        self,
        step: int,
        position: BatchPosition,
        missing: Callable[[], Sequence[int]],
        even_share: Callable[[int], Sequence[int]],
        rechecked: Callable[[int, int], Sequence[int]] = lambda step, batches: (),
    ) -> Iterator[BatchPosition]:
        """Yield the batches that a worker needs after `position`, up to the epoch's end.

        It looks no further, as the script may change its data between epochs.

        Args:
            missing: returns the numbers of the worker's remaining batches in this step.
            even_share: number of batches -> the worker's share of them, for later steps.
            rechecked: a step and its number of batches -> other workers' batches that this worker computes before its
                own.
        """
        epoch, numbers = self.batches_of(step)
        _, number = position
        is_rechecked = number - numbers.start in {*rechecked(step, len(numbers))} - {*missing()}
        yield from ((epoch, numbers[index]) for index in missing() if is_rechecked or numbers[index] > number)
        while step < self.last_step and numbers.stop != self.epoch_size:
            step += 1
            epoch, numbers = self.batches_of(step)
            indices = (*rechecked(step, len(numbers)), *even_share(len(numbers)))
            yield from ((epoch, numbers[index]) for index in indices)

    def ends_epoch(self, step: int) -> bool:
        return step == self.last_step if self.epoch_size is None else self.batches_of(step)[1].stop == self.epoch_size


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopRequest:
    """The arguments of `Job.steps`."""

    batches_per_step: int
    epochs: int | None
    steps: int | None
    after: int
    epoch: int | None
    limit: int | None

    @property
    def first_epoch(self) -> int:
        return self.epoch or 0

    def limited(self, size: int | None) -> int | None:
        """Return an epoch's size, cut to the script's `limit`."""
        return size if size is None or self.limit is None else min(size, self.limit)

    def epochs_after(self, steps_before: int, size: int | None) -> Epochs:
        """Return the steps of the loop if it begins after step `steps_before`; by default one epoch.

        `size` is the number of batches in an epoch, or None if unknown. Raises ConfigError for invalid arguments.
        """
        epochs = self.epochs
        steps = self.steps
        size = self.limited(size)
        if epochs is not None and steps is not None:
            raise ConfigError("job.steps", f"epochs={epochs}, steps={steps}", "give one of them")
        length = steps if epochs is None else epochs
        if length is not None and length < 0:
            raise ConfigError("job.steps", length, "give the number of steps or epochs to train")
        if steps is None and size is None and epochs not in (None, 1):
            why = "iterable data does not tell its length; give steps=, or write a loop of one epoch for each"
            raise ConfigError("job.steps", f"epochs={epochs}", why)
        stop_epoch = None
        if steps is None and size is not None:
            stop_epoch = self.first_epoch + (1 if epochs is None else epochs)
        return Epochs(
            steps_before=steps_before,
            batches_per_step=self.batches_per_step,
            last_done_step=steps_before,
            next_batch=(self.first_epoch, 0),
            epoch_size=size,
            stop_epoch=stop_epoch,
            final_step=None if steps is None else steps_before + steps,
            ends_with_data=steps is None and size is None,
        )

    def batch_after(self, steps: int, per_step: int, size_of: Callable[[int, range], int | None]) -> BatchPosition:
        """Return the position of the batch after the first `steps` steps of the loop, of `per_step` batches each.

        `size_of` returns an epoch's number of batches; see `Batches.size`.
        """
        epoch = self.first_epoch
        while True:
            number = steps * per_step
            size = self.limited(size_of(epoch, range(number, number + per_step)))
            if not size or steps < math.ceil(size / per_step):
                return epoch, number
            epoch += 1
            steps -= math.ceil(size / per_step)
