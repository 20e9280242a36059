"""The gradients of one rank's batches in a step. They add up as floats, as with DistributedDataParallel.

That is so with a prepared loader; in a framework's loop, each batch enters the exact sum by itself. The
scales often don't fit in step 1, or when a gradient has grown more than 32 times. For that case, a rank keeps its
gradients until the step's batches are done, and can sum them again; see `HeldGradients`.
"""

import math
from collections.abc import Collection, Sequence

import torch
from torch import nn

from elaswave.script.kept import clear_gradients
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.gradients.sums import RETAINED_MAX
from elaswave.state.numerics.sums import Sums


class RankGradients:
    """The float sum of one rank's gradients over its batches in a step.

    Between two backward passes it is set aside, where no `zero_grad` of the script finds it unless it is shown.

    Attributes:
        weight: the weight of the rank's first batch that has one; the sum is in units of it.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        """Start an empty floating-point sum of one rank's gradients over a step's micro-batches, as in DDP."""
        self._parameters = parameters
        self._sums: dict[int, torch.Tensor] = {}  # by index of the parameter
        self.has_begun = False
        self.weight = 0.0
        self._versions: dict[int, int] | None = None  # the gradients' versions, between `show` and `take_back`

    def factor_for(self, weight: float) -> float:
        """Return the factor for the loss of a batch with this weight, which is relative to the rank's first weight."""
        self.weight = self.weight or weight
        return weight and weight / self.weight  # a weight of 0 gives 0, also while `self.weight` is 0

    def set_aside(self) -> None:
        """Move the gradients out of `.grad`, until `put_back`."""
        self.has_begun = True
        self._sums = {index: given.grad for index, given in enumerate(self._parameters) if given.grad is not None}
        clear_gradients(self._parameters)

    def show(self) -> None:
        """Expose a rank's partly accumulated gradients in `.grad` between two micro-batches, until `take_back`."""
        if self.has_begun:
            self._versions = {index: gradient._version for index, gradient in self._sums.items()}
            for index, gradient in self._sums.items():
                self._parameters[index].grad = gradient

    def take_back(self) -> bool | None:
        """Move the accumulated gradients out of `.grad` again, and return whether the script has changed them.

        Returns None if `show` had not put them there.
        """
        shown, versions = self._sums, self._versions
        if versions is None:
            return None
        self._versions = None
        self.set_aside()
        return versions != {index: left._version for index, left in self._sums.items() if left is shown.get(index)}

    def put_back(self, but_for: Collection[int] = ()) -> None:
        """Add the held gradients to `.grad`, except for the parameters whose indices are in `but_for`."""
        for index in self._sums.keys() - but_for:
            parameter = self._parameters[index]
            earlier = self._sums.pop(index)
            parameter.grad = earlier if parameter.grad is None else earlier + parameter.grad


class HeldGradients:
    """The gradients that a worker holds during a pass, outside of the sums.

    Attributes:
        of_rank: the float sum over the batches of the present rank.
        are_retained: the gradients that enter the sums are kept, so that other scales need no further computation.
    """

    def __init__(self, loop: LoopCore, num_batches: int) -> None:
        """Begin without gradients, for a step of so many batches."""
        self._loop = loop
        self._num_batches = num_batches
        self.of_rank = RankGradients(())
        self.are_retained = False
        self._retained = list[tuple[float, list[torch.Tensor | None]]]()  # each weight, and its gradients

    def _may_retain(self, sums: Sums) -> bool:
        """Return whether to keep the float gradients, so that they can be summed again with other fixed-point scales.

        Sharded sums keep their own. A rank that accumulates in `.grad` (`ranks.whole`) has one set of gradients, but a
        rank in a framework's loop has one for each of its batches.
        """
        ranks = self._loop.ranks
        if not ranks.are_real or ranks.whole:
            return ranks.are_real
        num_elements = math.ceil(self._num_batches / ranks.size) * sum(weight.numel() for weight in sums.parameters)
        return self._loop.member.is_exact and num_elements <= RETAINED_MAX

    def add_to_sums(self, sums: Sums, weight: float, *, is_last: bool) -> None:
        """Accumulate `.grad` into the fixed-point sums, and perhaps retain it in case the sums need other scales."""
        self.of_rank = RankGradients(sums.parameters)
        if self.are_retained:
            self._retained.append((weight, [parameter.grad for parameter in sums.parameters]))
        sums.accumulate(weight, is_last=is_last, may_overwrite=not self.are_retained)

    def sum_again(self, sums: Sums) -> None:
        """Reset the gradient sums and add the retained gradients again, after the fixed-point scales have changed."""
        sums.begin(self._num_batches)
        for number, (weight, gradients) in enumerate(self._retained, 1):
            sums.prepare_batch()
            for parameter, gradient in zip(sums.parameters, gradients, strict=True):
                parameter.grad = gradient
            sums.accumulate(weight, is_last=number == len(self._retained), may_overwrite=False)

    def release(self, sums: Sums) -> None:
        """Free the gradients that are held outside of the sums."""
        self.of_rank = RankGradients(sums.parameters)
        self._retained = []
        self.are_retained = self._may_retain(sums)
