"""Which batches of the data make up a step.

Epochs may differ in length, so only the present one is known exactly.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from elaswave.config import ENDLESS
from elaswave.errors import ConfigError

if TYPE_CHECKING:
    pass

BatchPosition = tuple[int, int]  # epoch, and number of the batch in it


@dataclass(frozen=True, slots=True, kw_only=True)
class Epochs:
    """The steps of one loop, from a known position on."""

    before: int  # number of the last step before the loop; 0 when there was none
    per_step: int
    done: int  # number of the last step before `place`
    place: BatchPosition  # of the next batch
    size: int | None  # batches of this epoch, also assumed of later ones; None when the length of the data is unknown
    until: int | None = None  # the loop ends before this epoch; None if it ends with step `final`
    final: int | None = None
    by_end: bool = False  # the loop is one pass over data of unknown length

    @property
    def last(self) -> int:
        """Number of the last step; an estimate while epochs that may differ in length are to come."""
        if self.until is None:
            return self.before + ENDLESS if self.final is None else self.final
        epoch, number = self.place
        if epoch >= self.until or self.size is None:
            return self.done
        here, later = (math.ceil(size / self.per_step) for size in (self.size - number, self.size))
        return self.done + here + (self.until - epoch - 1) * later

    def batches_of(self, step: int) -> tuple[int, range]:
        """Epoch of a step of the present epoch, and the numbers of its batches there; the last step may have fewer."""
        epoch, number = self.place
        start = number + (step - self.done - 1) * self.per_step
        stop = start + self.per_step
        return epoch, range(start, stop if self.size is None else min(self.size, stop))

    def ahead(
        self,
        step: int,
        place: BatchPosition,
        missing: Callable[[], Sequence[int]],
        even: Callable[[int], Sequence[int]],
        rechecked: Callable[[int, int], Sequence[int]] = lambda step, batches: (),
    ) -> Iterator[BatchPosition]:
        """Places of the batches needed after `place`, up to the epoch's end: there the script may change the data.

        Args:
            missing: returns the numbers of its remaining batches in this step.
            even: number of batches -> the worker's share of them, for later steps.
            rechecked: a step and its number of batches -> those of others that the worker computes before its own.
        """
        epoch, numbers = self.batches_of(step)
        is_of_other = place[1] - numbers.start in {*rechecked(step, len(numbers))} - {*missing()}
        yield from ((epoch, numbers[index]) for index in missing() if is_of_other or numbers[index] > place[1])
        while step < self.last and numbers.stop != self.size:
            step += 1
            epoch, numbers = self.batches_of(step)
            yield from ((epoch, numbers[index]) for index in (*rechecked(step, len(numbers)), *even(len(numbers))))

    def ends(self, step: int) -> bool:
        return step == self.last if self.size is None else self.batches_of(step)[1].stop == self.size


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
        return size if size is None or self.limit is None else min(size, self.limit)

    def epochs_after(self, before: int, size: int | None) -> Epochs:
        """The steps of the loop if it begins after step `before`; by default one epoch."""
        epochs = self.epochs
        steps = self.steps
        size = self.limited(size)
        if epochs is not None and steps is not None:
            raise ConfigError("job.steps", f"epochs={epochs}, steps={steps}", "give one of them")
        if min(epochs or 0, steps or 0) < 0:
            raise ConfigError("job.steps", min(epochs or 0, steps or 0), "give the number of steps or epochs to train")
        if steps is None and size is None and epochs not in (None, 1):
            why = "iterable data does not tell its length; give steps=, or write a loop of one epoch for each"
            raise ConfigError("job.steps", f"epochs={epochs}", why)
        return Epochs(
            before=before,
            per_step=self.batches_per_step,
            done=before,
            place=(self.first_epoch, 0),
            size=size,
            until=None if steps is not None or size is None else self.first_epoch + (1 if epochs is None else epochs),
            final=None if steps is None else before + steps,
            by_end=steps is None and size is None,
        )

    def batch_after(self, steps: int, per_step: int, size_of: Callable[[int, range], int | None]) -> BatchPosition:
        """Place of the batch after the first `steps` steps of the loop, of `per_step` batches each."""
        epoch = self.first_epoch
        while True:
            number = steps * per_step
            size = self.limited(size_of(epoch, range(number, number + per_step)))
            if not size or steps < math.ceil(size / per_step):
                return epoch, number
            epoch = epoch + 1
            steps = steps - math.ceil(size / per_step)
