"""Makes a layer's passes take a fixed time, by sleeping.

`handover` copies this source into a rival's model, so it needs only torch, and runs with Python 3.13.
"""

import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

HALF_SPEED = signal.SIGRTMIN + 1


class Device:
    """The simulated device that a worker's layers wait for. Its slowdowns multiply the layers' time."""

    def __init__(self) -> None:
        self.clock_slowdown: Callable[[], float] = lambda: 1.0
        self.straggler_slowdown = 1.0

    def sleep_until_done(self, began_s: float, work_s: float) -> None:
        """Sleep until work that began at `began_s` (monotonic) has taken `work_s` seconds, times the slowdowns."""
        left_s = began_s + work_s * self.clock_slowdown() * self.straggler_slowdown - time.monotonic()
        if left_s > 0:
            time.sleep(left_s)


DEVICE = Device()  # of this process


def slow_down_on_signal() -> None:
    """Let the signal `HALF_SPEED` make a straggler of this process."""
    signal.signal(HALF_SPEED, lambda number, frame: setattr(DEVICE, "straggler_slowdown", 2.0))


def in_fixed_time(
    compute: Callable[[torch.Tensor], torch.Tensor], x: torch.Tensor, layer_s: float, backward: int
) -> torch.Tensor:
    """Return `compute(x)` after `layer_s` seconds at least; its backward pass will take `backward` times that."""
    timer = _LayerTimer(layer_s)
    # a backward pass doesn't get to an input without a gradient, so the first layer sleeps at its output
    at_output = timer.begin if x.requires_grad else partial(timer.sleep, backward)
    x = _PassHooks.apply(x, timer.begin, partial(timer.end, backward))
    return _PassHooks.apply(compute(x), partial(timer.end, 1), at_output)


class _LayerTimer:
    def __init__(self, layer_s: float) -> None:
        self._layer_s = layer_s
        self._began_s = 0.0

    def begin(self) -> None:
        self._began_s = time.monotonic()

    def end(self, times: int) -> None:
        """Sleep until `times` times a forward's duration has passed since `begin`."""
        DEVICE.sleep_until_done(self._began_s, times * self._layer_s)

    def sleep(self, times: int) -> None:
        """Sleep for `times` times the duration of the layer's forward pass."""
        self.begin()
        self.end(times)


class _PassHooks(torch.autograd.Function):
    """An identity at a layer's input or output that calls one function in forward, and another in backward."""

    @staticmethod
    def forward(
        ctx: Any, x: torch.Tensor, in_forward: Callable[[], None], in_backward: Callable[[], None]
    ) -> torch.Tensor:
        ctx.in_backward = in_backward
        in_forward()
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[torch.Tensor, None, None]:
        ctx.in_backward()
        return gradients[0], None, None
