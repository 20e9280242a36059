"""The gradients of one rank's batches in a step. They add up as floats, as with DistributedDataParallel."""

from collections.abc import Collection, Sequence

import torch
from torch import nn


class RankGradients:
    """The float sum of one rank's gradients over its batches in a step.

    Between two backward passes it is set aside, where no `zero_grad` of the script finds it.

    Attributes:
        weight: the weight of the rank's first batch that has one; the sum is in units of it.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        self._sums: dict[int, torch.Tensor] = {}  # by index of the parameter
        self.has_begun = False
        self.weight = 0.0

    def factor_for(self, weight: float) -> float:
        """Return the factor for the loss of a batch with this weight, which is relative to the rank's first weight."""
        self.weight = self.weight or weight
        return weight and weight / self.weight

    def set_aside(self) -> None:
        """Move the gradients out of `.grad`, until `put_back`."""
        self.has_begun = True
        self.remember()
        for parameter in self._parameters:
            parameter.grad = None

    def remember(self) -> None:
        """Hold on to the present gradients, and leave them in `.grad`."""
        self._sums = {index: given.grad for index, given in enumerate(self._parameters) if given.grad is not None}

    def put_back(self, but_for: Collection[int] = ()) -> None:
        """Add the held gradients to `.grad`, except for the parameters whose indices are in `but_for`."""
        for index in self._sums.keys() - but_for:
            parameter = self._parameters[index]
            earlier = self._sums.pop(index)
            parameter.grad = earlier if parameter.grad is None else earlier + parameter.grad
