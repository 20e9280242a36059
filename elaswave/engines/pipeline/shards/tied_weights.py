"""Gathers one sample's whole gradient of each tied weight, so that it can be squared.

The square of a sum is not the sum of the squares. So the parts travel back through the stages, beside the gradients of
the activations, and are added from the last use to the first, wherever the model is cut. The square belongs to the
layer of the first use: it is kept or computed again with that layer's other gradients.

While importances are measured, each sample therefore sends a tensor of that weight's size back through the stages.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import nn

from elaswave.base.ranges import Ranges, within
from elaswave.engines.pipeline.layers.modules import Tensors, dense
from elaswave.engines.pipeline.layers.split_backward import DeferredProducts, GradientSink
from elaswave.state.zero.parameter_table import ParameterTable


class CollectingSink(GradientSink):
    """Adds parts of gradients to those in a dict, in float32."""

    def __init__(self, gradients: dict[torch.Tensor, torch.Tensor]) -> None:
        self._gradients = gradients

    def add(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        self._gradients[parameter] = self.take(parameter) + gradient if parameter in self._gradients else gradient

    def take(self, parameter: torch.Tensor) -> torch.Tensor:
        """Remove a parameter's gradient from the dict, and return it in float32; zeros if there is none."""
        gradient = self._gradients.pop(parameter, None)
        return torch.zeros_like(parameter, dtype=torch.float32) if gradient is None else dense(gradient).float()


class TiedGradients:
    """The tied weights in one backward pass through the layers `start` to `stop`.

    Attributes:
        uses: this segment's tied parameters, from the last layer to the first, each with its index in the table.
        received_sizes: by index, the size of each part of the flat float32 tensor that the next segment sends.
    """

    def __init__(
        self,
        table: ParameterTable,
        parameters: Mapping[int, Sequence[tuple[nn.Parameter, int]]],
        start: int,
        stop: int,
        missing: Ranges,
    ) -> None:
        """Find the tied weights whose partial gradients this pass receives from later layers or sends to earlier ones.

        `parameters` are by layer; `missing` has the ranges of layers whose gradients the step still needs.
        """
        tied = {index: weight for index, weight in enumerate(table.parameters) if len(weight.uses) > 1}
        needed_layers = set(within(missing, 0, stop))
        self._needed = {
            index: weight for index, weight in tied.items() if weight.is_trained and weight.uses[0][0] in needed_layers
        }
        self.uses = [use for layer in reversed(range(start, stop)) for use in parameters[layer] if use[1] in tied]
        self.received_sizes = self._sizes_across(stop)
        self._sent_sizes = self._sizes_across(start)

    def _sizes_across(self, boundary: int) -> dict[int, int]:
        """Return the sizes of the needed tied weights that are used on both sides of a boundary, by index."""
        return {
            index: weight.stop - weight.start
            for index, weight in self._needed.items()
            if weight.uses[0][0] < boundary <= weight.uses[-1][0]  # the layers of its first and last use
        }

    def add_up(
        self, received: torch.Tensor | None, gradients: dict[torch.Tensor, torch.Tensor], deferred: DeferredProducts
    ) -> Tensors:
        """Add these layers' gradients of tied weights to the `received` ones; return those for the previous stage.

        The parts are taken out of `gradients` and `deferred`. Whole gradients are put into `gradients`.
        """
        totals: dict[int, torch.Tensor] = {}
        if received is not None:
            totals = dict(zip(self.received_sizes, received.split([*self.received_sizes.values()]), strict=True))
        parts = CollectingSink(gradients)
        deferred.compute_for({parameter for parameter, _ in self.uses}, parts)
        first_uses: dict[int, torch.Tensor] = {}
        for parameter, index in self.uses:
            part = parts.take(parameter).flatten()
            if index in self._needed:
                totals[index] = totals[index] + part if index in totals else part
                first_uses[index] = parameter
        sent = [totals.pop(index) for index in self._sent_sizes]
        gradients.update({first_uses[index]: total for index, total in totals.items()})
        return (torch.cat(sent),) if len(sent) > 1 else tuple(sent)
