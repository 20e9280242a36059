"""Detects scripts that count on the gradients of earlier steps, or on their memory: each step begins without any."""

from typing import NamedTuple

import torch

from elaswave.core.member import Member
from elaswave.errors import NotElastic, with_remedy
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.checks.hints import Hints
from elaswave.script.loop.status import LoopStatus
from elaswave.state.placeholders import is_sharded

EARLY_STEPS = 2  # `if i % 4 == 0: optimizer.step()` leaves out the first or the second step


class Committed(NamedTuple):
    number: int
    has_finite_gradients: bool
    is_updated: bool  # an optimizer has stepped in it


class UnusedGradients:
    """Follows steps whose gradients the script has neither given to an optimizer nor zeroed.

    Plain torch would add them to those of the next step. A script that zeroes gradients after its next update relies
    on that. It is refused if it does so from the start of its loop, or twice in a row. Otherwise it may only have left
    out a bad step, and is told what has happened.
    """

    def __init__(self, member: Member, kept: KeptObjects, status: LoopStatus, hints: Hints) -> None:
        """Prepare to detect scripts that accumulate gradients across steps, though each step begins without any."""
        self._member = member
        self._kept = kept
        self._status = status
        self._hints = hints
        self.begin_loop()

    def begin_loop(self) -> None:
        """Reset the tracking of steps whose gradients no optimizer has used, for a new training loop."""
        self._gradient_before_loop = self._smallest_gradient()
        self._is_updated = False  # an optimizer has stepped since the last commit
        self._committed: Committed | None = None
        self._first_unused = 0  # the first step since the last update whose gradients went unused; 0 if none
        self._was_suspect = False  # the last update has followed unused steps

    def _smallest_gradient(self) -> tuple[torch.Tensor, torch.Tensor] | None:
        """Return the smallest dense, unsharded gradient from before the loop, and a copy of it; or None.

        `note_update` compares the two, to notice a script that still writes to its old gradient tensors.
        """
        gradients = [parameter.grad for parameter in self._kept.parameters() if parameter.grad is not None]
        dense = [gradient for gradient in gradients if not is_sharded(gradient) and not gradient.is_sparse]
        smallest = min(dense, key=torch.numel, default=None)
        return None if smallest is None else (smallest, smallest.detach().clone())

    def note_update(self) -> None:
        """Record that an optimizer is about to step.

        Raises ConfigError if the gradients were written to the tensors that `.grad` had before the loop.
        """
        self._is_updated = True
        if self._gradient_before_loop is None or self._status.is_computing:
            return
        gradient, copy = self._gradient_before_loop
        self._gradient_before_loop = None
        is_written = not torch.allclose(gradient, copy, 0.0, 0.0, equal_nan=True)
        if is_written and all(parameter.grad is None for parameter in self._kept.parameters()):
            reason = (
                "finds no gradients: they were written to the tensors that .grad had before the loop, as a captured "
                "CUDA graph does. Each batch begins with .grad = None"
            )
            remedy = "after the replay, set .grad to a clone of those"
            raise NotElastic("optimizer.step()", f"step {self._member.step + 1}", reason, remedy)

    def note_commit(self, step: int, *, is_finite: bool) -> None:
        """Record for `check` whether a committed step had finite gradients, and whether an optimizer stepped in it."""
        self._committed = Committed(step, is_finite, self._is_updated)
        self._is_updated = False

    def check(self, batches_per_step: int) -> None:
        """Raise ConfigError if the script counts on gradients adding up over steps, or warn if it only may.

        This is called just before the gradients of the last step are discarded.
        """
        if self._committed is None or not self._kept.optimizers:
            return
        step = self._committed
        self._committed = None
        if not step.is_updated:
            are_gradients_unused = step.has_finite_gradients and self._has_gradients()
            self._first_unused = (self._first_unused or step.number) if are_gradients_unused else 0
            return
        first = self._first_unused
        self._first_unused = 0
        was_suspect = self._was_suspect
        self._was_suspect = first > 0
        if not first:
            return
        batches = (step.number - first + 1) * batches_per_step
        reason = (
            f"the gradients of step {first} were never used: each step begins without gradients, so they don't add up "
            "over steps"
        )
        remedy = (
            f"To accumulate, give job.steps batches_per_step={batches}, and call optimizer.step() in every step; to "
            "leave a step out, call zero_grad() in it"
        )
        if (was_suspect or first - self._status.cursor.steps_before <= EARLY_STEPS) and not self._has_gradients():
            raise NotElastic("optimizer.step()", f"step {step.number}", reason, remedy)
        self._hints.tell("unused", with_remedy(reason, remedy))

    def _has_gradients(self) -> bool:
        gradients = (parameter.grad for parameter in self._kept.parameters() if parameter.grad is not None)
        return any(is_sharded(gradient) or bool(gradient.any()) for gradient in gradients)
