"""Counts the steps of a script that keeps its processes, by the public hooks of `torch.optim`.

A script may call several optimizers in a step, one within another, or one for each part of its parameters, as a
framework does. So one call is followed: the first that ends. It is known by its optimizer and its first parameter.

The count begins at 0, or at the optimizer's own count if the script has loaded one. Warm-up steps count only at the
first start.

Steps that a `GradScaler` skips don't count. `top` and `report` show the counted steps, and injected faults use them.
"""

import os
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from elaswave.base.clock import SYSTEM
from elaswave.base.log import log
from elaswave.launch.restarts.board import SharedProgress
from elaswave.launch.restarts.worker.resume_watch import ResumeWatch
from elaswave.launch.unedited import marks
from elaswave.launch.worker.fingerprints import UNREADABLE, is_empty_step, parameters_of

TAKE_OVER_STEPS = 16  # an optimizer is followed once it has taken so many steps without the one before

Call = tuple[int, int]


class StepCounter:
    """Counts the script's optimizer steps, and posts the count on the board; only rank 0 has a `watch`.

    It runs in the first process of each node, so that the count outlives any node.
    """

    def __init__(self, board: SharedProgress, watch: ResumeWatch | None) -> None:
        """Prepare to count a non-elastic script's optimizer steps, and to report them to the agent through `board`."""
        self._board = board
        self._watch = watch
        self._pid = os.getpid()
        self._count = 0
        self._followed: Call | None = None  # the ids of the optimizer whose steps count, and of its first parameter
        self._optimizer: Callable[[], Optimizer | None] = lambda: None  # weak: the script may free its memory
        self._running: Call | None = None  # the `step()` call in progress, if it is to be counted
        self._other_calls = Counter[Call]()  # calls of other optimizers since the last counted step
        self._has_failed = False

    def install(self) -> None:
        register_optimizer_step_pre_hook(self._as_hook(self._before_call))
        register_optimizer_step_post_hook(self._as_hook(self._after_call))

    def _as_hook(self, method: Callable[[Optimizer], None]) -> Callable[..., None]:
        """Wrap a method as an optimizer hook that warns and stops the counting if it can't read the optimizer.

        The hook does nothing under `torch.compile`, in forks, and once the script has become elastic.
        """

        def hook(optimizer: Optimizer, *_: Any) -> None:
            if torch.compiler.is_compiling():  # counting would break the script's graph
                return
            if self._has_failed or os.getpid() != self._pid or not marks.is_plain():
                return
            try:
                method(optimizer)
            except UNREADABLE as error:
                self._has_failed = True
                log.warning(f"steps are not counted, and restarts not checked: {type(optimizer).__name__}: {error}")

        return hook

    def _before_call(self, optimizer: Optimizer) -> None:
        """Decide whether this call of `optimizer.step()` counts as a step of the script.

        Only the calls of one optimizer count; another takes its place after `TAKE_OVER_STEPS` calls without it.
        """
        call = _call_of(optimizer)
        if call is None:
            return
        if self._optimizer() is None:
            if is_empty_step(optimizer):
                return
        elif call != self._followed:
            self._other_calls[call] += 1
            if self._other_calls[call] < TAKE_OVER_STEPS:
                return
        self._running = call
        if self._watch is not None:
            self._watch.before_step(optimizer)

    def _after_call(self, optimizer: Optimizer) -> None:
        """Count a finished `optimizer.step()` if `_before_call` has chosen it, and publish the count for the agent.

        `_followed` identifies the one optimizer whose steps count.
        """
        call = self._running
        if call is None or call[0] != id(optimizer):
            return
        self._running = None
        if call != self._followed or self._optimizer() is None:
            self._followed = call
            self._optimizer = weakref.ref(optimizer)
            if self._watch is not None:
                self._watch.follow(optimizer, self._as_hook)
        # An optimizer that has just replaced the followed one also gets its uncounted calls credited.
        self._count += self._other_calls.get(call, 1)
        self._other_calls.clear()
        now = SYSTEM.wall()
        self._board.post_steps(self._count, now)
        if self._watch is not None:
            self._watch.after_step(self._count, now)


def _call_of(optimizer: Optimizer) -> Call | None:
    """Return the ids of an optimizer and its first parameter, which tell a script's calls of `step()` apart."""
    first = next(parameters_of(optimizer), None)
    return None if first is None else (id(optimizer), id(first))
