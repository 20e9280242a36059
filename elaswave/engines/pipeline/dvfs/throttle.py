"""Make a worker compute as slowly as its simulated clock says."""

import time
from collections.abc import Callable, Generator
from contextlib import contextmanager

import torch

from elaswave.base.clock import Clock
from elaswave.base.device import CPU
from elaswave.base.device_copies import record_event
from elaswave.engines.pipeline.planner.dvfs import ClockProfile


class Throttle:
    """Slows a worker down to a simulated clock, by sleeping after each pass.

    Nothing can make a machine faster, so its own speed stands for the highest clock.
    """

    def __init__(
        self, profile: ClockProfile, highest_mhz: int, clock: Clock, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._profile = profile
        self._highest_mhz = highest_mhz
        self._clock = clock
        self._sleep = sleep
        self._sleep_due_s = 0.0  # sleep still due; negative after oversleeping, so that errors don't add up

    @contextmanager
    def at(self, mhz: int, device: torch.device) -> Generator[None]:
        """Sleep after the computation in this context, so that it takes as long as it would at a clock of `mhz`."""
        began_s = self._clock.monotonic()
        yield
        if device != CPU:
            record_event(device).synchronize()
        ended_s = self._clock.monotonic()
        stretch = self._profile.slowdown(mhz) / self._profile.slowdown(self._highest_mhz)
        self._sleep_due_s += (stretch - 1) * (ended_s - began_s)
        if self._sleep_due_s > 0:
            self._sleep(self._sleep_due_s)
            self._sleep_due_s -= self._clock.monotonic() - ended_s
