"""Work that a process leaves out while it replays steps, as its results are worthless or known.

Its weights are untrained, so what it computes from them is wrong anyway, and is replaced when it joins.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack

import numpy as np
import torch

from elaswave.base.patches import Patch
from elaswave.launch.worker.import_hooks import replace_everywhere
from elaswave.state.placeholders import is_sharded

REPLAY_SLEEP = Patch(
    name="replay-sleep",
    replaces=("time:sleep",),
    reason="A replay doesn't wait where the script sleeps.",
    tested="python",
    switch="`elasticity.script_state=off` or `explicit`.",
)


class Shortcuts:
    """Switches off sleeps and `torch.compile` while a replay runs the script's code."""

    def __init__(self) -> None:
        self._taken: ExitStack | None = None

    def prepare(self) -> None:
        """Do the slow part of the first `begin` in advance."""
        _Sleep.skip(_Sleep.is_skipped)  # installs the replacement of `time.sleep`, and leaves its switch as it is

    def begin(self) -> None:
        """Make `time.sleep` return at once and compiled code run eagerly, until `end`."""
        self.end()
        _Sleep.skip(True)
        self._taken = ExitStack()
        self._taken.callback(_Sleep.skip, False)
        if "torch._dynamo" in sys.modules and not torch.compiler.is_compiling():
            self._taken.enter_context(torch.compiler.set_stance("force_eager"))

    def end(self) -> None:
        if self._taken is not None:
            self._taken.close()
            self._taken = None


class _Sleep:
    """A stand-in for `time.sleep`, which doesn't wait in the main thread while `is_skipped` is set."""

    is_skipped = False

    def __init__(self, real: Callable[[float], None]) -> None:
        self._real = real

    def __call__(self, seconds: float) -> None:
        is_skipped = _Sleep.is_skipped and threading.current_thread() is threading.main_thread()
        self._real(0 if is_skipped else seconds)

    @staticmethod
    def skip(is_skipped: bool) -> None:
        """Switch the skipping of sleeps on or off; the first call replaces `time.sleep` everywhere."""
        _Sleep.is_skipped = is_skipped
        if not isinstance(time.sleep, _Sleep):
            REPLAY_SLEEP.check()
            replace_everywhere({id(time.sleep): _Sleep(time.sleep)})


def give_zero_gradients(parameters: Iterable[torch.Tensor]) -> None:
    """Give trained parameters zero gradients in place of a batch that isn't computed, as the script may read them."""
    for parameter in parameters:
        if parameter.requires_grad:
            parameter.grad = _zeros_like(parameter)


def give_zero_moments(optimizer: torch.optim.Optimizer) -> bool:
    """Give torch's plain Adam or AdamW of a sharded model the state of a first step; return False for any other.

    The replayed gradients of such a model are zero. An unsharded one gains from a real step, which touches the memory
    that the survivors' state is written to.
    """
    if type(optimizer) not in (torch.optim.Adam, torch.optim.AdamW) or optimizer.state:
        return False
    groups = optimizer.param_groups
    stepped = [parameter for group in groups for parameter in group["params"] if parameter.grad is not None]
    is_plain = not any(group.get(option) for group in groups for option in ("amsgrad", "fused", "capturable"))
    if not (is_plain and stepped and all(map(is_sharded, stepped))):
        return False
    for parameter in stepped:
        moments = {name: torch.zeros_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
        optimizer.state[parameter] = {"step": torch.ones((), dtype=torch.float32, device="cpu"), **moments}
    return True


def _zeros_like(tensor: torch.Tensor) -> torch.Tensor:
    """Return zeros like a tensor. For a plain parameter on the CPU, they take no memory until they are written."""
    if type(tensor) is not torch.nn.Parameter or not tensor.is_cpu or not tensor.is_contiguous() or not tensor.numel():
        return torch.zeros_like(tensor)
    memory = torch.from_numpy(np.zeros(tensor.nbytes, np.uint8))  # the kernel makes its pages when they are written
    return memory.view(tensor.dtype).view(tensor.shape)
