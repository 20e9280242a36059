"""The size of each step's batch, and the number of samples that a training has had after it.

A ramp is Megatron's: the samples before a step decide its size, so a training can go on from any number of them.
"""

import math
from bisect import bisect_right
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from elaswave.config.training import Training


class Stretch(NamedTuple):
    """Steps with batches of one `size`, which follow `step` steps with so many `samples` in all."""

    step: int
    samples: int
    size: int


@dataclass(frozen=True, slots=True)
class Ramp:
    """The batches from some step of a training on; the last stretch has no end."""

    stretches: tuple[Stretch, ...]

    def batch_of(self, step: int) -> tuple[int, int]:
        """Return the number of samples before a step, and in it."""
        stretch = self.stretches[bisect_right(self.stretches, (step - 1, math.inf), lo=1) - 1]
        return stretch.samples + (step - 1 - stretch.step) * stretch.size, stretch.size

    def samples_after(self, step: int) -> int:
        return self.batch_of(step + 1)[0]

    def step_reaching(self, samples: int) -> int:
        """Return the first step after which the training has had so many samples; at least that before the ramp."""
        stretch = self.stretches[bisect_right(self.stretches, samples, lo=1, key=attrgetter("samples")) - 1]
        return stretch.step + max(0, divided_up(samples - stretch.samples, stretch.size))


def ramp_of(training: Training, step: int = 0, samples: int = 0) -> Ramp:
    """Return the batches of a training that has had so many `samples` after `step`."""
    start, increment, ramp_samples = training.rampup_batch_size or (training.train_batch_size, 1, 1)
    num_increments = max(0, divided_up(training.train_batch_size - start, increment))
    stretches = []
    while (level := samples * num_increments // ramp_samples) < num_increments:
        size = start + level * increment
        stretches.append(Stretch(step, samples, size))
        num_steps = divided_up(divided_up((level + 1) * ramp_samples, num_increments) - samples, size)
        step += num_steps
        samples += num_steps * size
    return Ramp((*stretches, Stretch(step, samples, training.train_batch_size)))


def divided_up(number: int, divisor: int) -> int:
    return -(-number // divisor)
