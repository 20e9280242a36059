"""Copies of a step's gradients and weights, for a replacement that repeats the lines after `backward`.

The survivors may have clipped and dropped the gradients by then, and updated the weights. Large copies cost memory, so
they are made only where the script has shown a need.

Without a copy, the replacement takes the survivors' value of a variable that is the same on all ranks. To know which
are, the ranks compare their variables at updates 1, 2, 4 and so on.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch

from elaswave.base.device import CPU, never_used_memory
from elaswave.integrations.ranks.rank_snapshots import RankSnapshots
from elaswave.script.loop.core import LoopCore

SMALL_BYTES = 16 << 20
HOST_BYTES_MAX = 2 << 30
DEVICE_SHARE = 0.25  # of the memory that the training has never needed; a recovery holds the copies twice


class Copies(NamedTuple):
    """The copied weights and gradients of one safe point.

    `indices` are those of the kept parameters that had gradients. `tensors` has their weights, and then their
    gradients.
    """

    serial: Sequence[int] = ()
    indices: Sequence[int] = ()
    tensors: Sequence[torch.Tensor] = ()


class Use(Enum):
    """How far a replacement has come with a survivor's copies."""

    NONE = auto()
    TAKEN = auto()  # the script's `backward` has not returned yet
    IN_PLACE = auto()  # the parameters have got them


class StepCopies:
    """Copies gradients and weights after each backward pass, and gives them to the script of a replacement."""

    def __init__(self, loop: LoopCore, snapshots: RankSnapshots) -> None:
        """Prepare to copy a step's gradients and weights, for a replacement that repeats the code after `backward`."""
        self._loop = loop
        self._kept = loop.kept
        self._snapshots = snapshots
        self._use = Use.NONE
        self.are_lacking = False  # this replacement has only the survivors' newer gradients and weights
        self._copies = Copies()
        self._granted_bytes: int | None = None
        self._updated = dict[torch.Tensor, torch.Tensor]()  # the survivors' weights, until the script's update

    def learn(self, are_wanted: Sequence[bool]) -> None:
        """Allow large copies if any rank has asked for them in its report of a step."""
        self._snapshots.wants_copies = any(are_wanted)
        if self._snapshots.wants_copies and self._granted_bytes is None:
            device = self._loop.member.device
            self._granted_bytes = HOST_BYTES_MAX if device == CPU else int(DEVICE_SHARE * never_used_memory(device))

    def after_backward(self) -> None:
        """Back up the all-reduced gradients and the weights; in a failed rank's replacement, load that backup instead.

        This is called when the script gets the gradients of all ranks.
        """
        if self._use is Use.TAKEN:
            self._use = Use.IN_PLACE
            self._put_in_place()
        elif (
            self._loop.ranks.are_several
            and not self._loop.replay.is_on
            and (point := self._snapshots.point) is not None
        ):
            self._copy(point.serial)

    @torch.no_grad()
    def _copy(self, serial: Sequence[int]) -> None:
        """Copy the weights and gradients, unless they are too large or a gradient is sparse."""
        indices = list[int]()
        weights = list[torch.Tensor]()
        gradients = list[torch.Tensor]()
        bytes_left = max(SMALL_BYTES, self._granted_bytes or 0)
        for index, parameter in enumerate(self._kept.parameters()):
            if (gradient := parameter.grad) is None:
                continue
            bytes_left -= 2 * parameter.nbytes  # the weight and its gradient
            if bytes_left < 0 or gradient.is_sparse:
                return
            indices.append(index)
            weights.append(parameter)
            gradients.append(gradient)
        originals = weights + gradients
        tensors = [*self._copies.tensors]
        if [*map(_form_of, tensors)] != [*map(_form_of, originals)]:
            tensors = [*map(torch.empty_like, originals)]
        if tensors:
            torch._foreach_copy_(tensors, originals)
        self._copies = Copies([*serial], indices, tensors)

    def of_safe_point(self) -> list[Any] | None:
        """Return the copies if they belong to the present safe point; otherwise None."""
        point = self._snapshots.point
        return [*self._copies] if point is not None and [*point.serial] == self._copies.serial else None

    # -- in a replacement --------------------------------------------------------------------------------------

    @property
    def are_in_use(self) -> bool:
        """Whether this process is a replacement that uses the copies, and has not joined yet."""
        return self._use is not Use.NONE

    def take(self, copies: Sequence[Any] | None) -> None:
        """Take a survivor's copies of a step's gradients and weights, in a replacement within the script's `backward`.

        `copies` is what `of_safe_point` has returned; if it is None, this worker has only newer values.
        """
        self._use = Use.NONE if copies is None else Use.TAKEN
        self._copies = Copies(*copies or ())
        self.are_lacking = copies is None

    def _put_in_place(self) -> None:
        """Give the parameters the copied gradients and weights, and keep the survivors' weights for `update`."""
        _, indices, tensors = self._copies
        gradients = dict(zip(indices, tensors[len(indices) :], strict=True))
        for index, parameter in enumerate(self._kept.parameters()):
            parameter.grad = gradients[index].to(parameter.device, copy=True) if index in gradients else None
            if index in gradients:
                self._updated[parameter] = parameter.detach().clone()
        self.set_weights_back()

    @torch.no_grad()
    def set_weights_back(self) -> None:
        """Restore the copied weights of the parameters that the script has still to update."""
        parameters = self._kept.parameters()
        for index, weight in zip(self._copies.indices, self._copies.tensors, strict=False):
            if parameters[index] in self._updated:
                parameters[index].copy_(weight)

    @torch.no_grad()
    def update(self, parameters: Iterable[torch.Tensor]) -> None:
        """Give parameters the survivors' weights, in place of an optimizer's step."""
        for parameter in parameters:
            if parameter in self._updated:
                parameter.copy_(self._updated.pop(parameter))

    def end_use(self) -> None:
        """Stop giving the script the copied gradients and weights, as this replacement's catch-up is over."""
        self._use = Use.NONE
        self._updated = {}


def _form_of(tensor: torch.Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype, tensor.device
