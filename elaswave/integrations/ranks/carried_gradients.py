"""A loop over a prepared loader may call `optimizer.step()` only every few batches, so the gradients add up.

Each round of its batches is then a step of the job, and what it leaves in `.grad` is part of the state. It finds these
gradients there whenever its own code runs, so it may zero them at any place. Only while a step's batches are computed
and reduced are they *hidden*.

After every batch, `.grad` has the mean over all ranks. ElasWave's checkpoints have it.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from elaswave.core.member import Member
from elaswave.script.kept import KeptObjects, clear_gradients
from elaswave.script.loop.status import LoopStatus
from elaswave.script.replay.replay import Replay

KEY = "carried_gradients"  # in the state of a loop
Gradients = dict[int, torch.Tensor]  # by the number of a kept parameter


class CarriedGradients:
    """The gradients that a script leaves in `.grad` from one step to the next.

    Attributes:
        is_on: the script has left the gradients of a step unused. Until then each step begins without any.
    """

    def __init__(self, member: Member, kept: KeptObjects, replay: Replay, status: LoopStatus) -> None:
        """Prepare to preserve `.grad` across steps, if the script calls `optimizer.step()` only every few batches."""
        self._member = member
        self._kept = kept
        self._replay = replay
        self._status = status
        self.is_on = False
        self._hidden: Gradients = {}
        self._are_shown = False
        self._displaced: Gradients = {}  # what the step's sums had put into `.grad`
        self._watched: dict[int, tuple[torch.Tensor, int]] = {}  # each gradient as the script got it, and its version

    def _present(self) -> Gradients:
        parameters = enumerate(self._kept.parameters())
        return {number: parameter.grad for number, parameter in parameters if parameter.grad is not None}

    def _watch(self) -> None:
        """Record the present gradients and their versions, so that `are_edited` finds the script's changes."""
        self._watched = {number: (gradient, gradient._version) for number, gradient in self._present().items()}

    def show(self) -> None:
        """Put the gradients accumulated in earlier steps into `.grad`, for the script to see until its backward."""
        if self._are_shown:
            return
        self._are_shown = True
        if self.is_on:
            self._displaced = self._present()
            self._set_gradients()

    def _set_gradients(self) -> None:
        """Move the gradients that were carried over from earlier steps into `.grad`, and watch them for edits."""
        for number, parameter in enumerate(self._kept.parameters()):
            parameter.grad = self._hidden.get(number)
        self._hidden = {}
        self._watch()

    def hide(self) -> None:
        """Move the gradients accumulated in earlier steps out of `.grad`, and restore those that `show` displaced."""
        if self._are_shown and self.is_on:
            self._hidden = self._present()
            for number, parameter in enumerate(self._kept.parameters()):
                parameter.grad = self._displaced.get(number)
        self._are_shown = False
        self._displaced = {}
        self._watched = {}

    def add(self) -> None:
        """Add the gradients accumulated in earlier steps to this step's all-reduced ones in `.grad`.

        The earlier ones are kept until the step is committed.
        """
        if self._replay.is_on:
            return
        parameters = self._kept.parameters() if self._hidden else []
        for number, carried in self._hidden.items():
            parameter = parameters[number]
            if parameter.grad is None:
                parameter.grad = carried.clone()
            else:
                parameter.grad += carried
        if self.is_on or self._member.step == self._status.cursor.steps_before:
            self._watch()

    def are_edited(self) -> bool:
        """Return whether the script has done more to the gradients than to zero some, since it has got them."""
        return any(bool(gradient.any()) for gradient in self._changed())

    def _changed(self) -> Iterator[torch.Tensor]:
        """Yield the gradients that the script has replaced or written to since `_watch`; of sparse ones the values."""
        for number, gradient in self._present().items() if self._watched else ():
            before, version = self._watched.get(number, (None, 0))
            if gradient is not before or gradient._version != version:
                yield gradient.coalesce().values() if gradient.is_sparse else gradient

    def end_step(self, *, is_unused: bool) -> None:
        """Carry the gradients that the script has left in `.grad` over to the next step.

        They are copied, as the next reduction may use their memory. Carrying begins with the first step that
        `is_unused`: the script has not used its gradients.
        """
        self._watched = {}
        if self._replay.is_on or not (self.is_on or is_unused):
            return
        self._hidden = {number: gradient.detach().clone() for number, gradient in self._present().items()}
        self.is_on |= bool(self._hidden)
        clear_gradients(self._kept.parameters())

    def state(self, *, is_used: bool) -> dict[str, Gradients]:
        """Return the gradients accumulated since the last optimizer step, as entries for a checkpoint or new worker.

        `is_used`: an update within the present step has used the earlier ones.
        """
        if not self.is_on:
            return {}
        if self._are_shown:
            return {KEY: self._present()}
        return {KEY: {} if is_used else self._hidden}

    def load(self, state: Mapping[str, Any]) -> None:
        """Load the gradients accumulated across steps from a loop's state; if it has none, stop accumulating."""
        if KEY not in state and not self.is_on:
            return
        parameters = self._kept.parameters()
        self.is_on = KEY in state
        self._hidden = {number: tensor.to(parameters[number].device) for number, tensor in state.get(KEY, {}).items()}
        if self._are_shown:
            self._set_gradients()
