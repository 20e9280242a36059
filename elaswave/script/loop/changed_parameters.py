"""Parameters that forward() changes, as it does buffers: renormalised embeddings, and teachers."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from elaswave.errors import ConfigError
from elaswave.script.kept import is_sharded
from elaswave.state import max_norm

if TYPE_CHECKING:
    pass


class RenormalizedEmbeddings:
    """The embeddings with `max_norm` in a loop's modules; see `state.max_norm`.

    Attributes:
        rows: for each row of all of them, the number of this worker's batches that have renormalised it.
    """

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        layers = [layer for module in modules for layer in module.modules()]
        self._layers: list[Any] = [layer for layer in layers if max_norm.limit_of(layer) is not None]
        self.begin()

    @property
    def weights(self) -> list[nn.Parameter]:
        return [layer.weight for layer in self._layers if isinstance(layer.weight, nn.Parameter)]

    def begin(self) -> None:
        self._base = [layer.weight.detach().clone() for layer in self._layers]
        self.forget()

    def forget(self) -> None:
        self.moved = False
        self.rows = torch.zeros(sum(len(weight) for weight in self._base), dtype=torch.int64)

    def _each(self, rows: torch.Tensor) -> Iterable[tuple[Any, torch.Tensor, torch.Tensor]]:
        return zip(self._layers, self._base, rows.split([len(weight) for weight in self._base]), strict=True)

    @torch.no_grad()
    def end_batch(self, *, counts: bool) -> None:
        for layer, base, rows in self._each(self.rows):
            changed = max_norm.changed_rows(layer.weight, base)
            if changed.any():
                layer.weight.copy_(base)
                if counts:
                    self.moved = True
                    rows.add_(changed.cpu())

    @torch.no_grad()
    def commit(self, rows: torch.Tensor) -> None:
        """Renormalise the rows whose count, summed over all workers, is not 0."""
        for layer, _, counts in self._each(rows):
            looked_up = counts.nonzero().view(-1)
            if len(looked_up) and (limit := max_norm.limit_of(layer)) is not None:
                max_norm.renormalize(layer.weight, looked_up, limit)


SHARE = 2
"""Untrained parameters may have so many times the size of the trained ones: their copies take the memory of an
optimizer's state, which does not exist in the first step.
"""


class ForwardUpdatedParameters:
    """Parameters that forward() changes though no optimizer trains them, such as a teacher that follows its student.

    As for buffers, the step's first batch decides, so they move once in a step, whichever worker computes what. If any
    moves in the first batch of a loop, all are taken to do so: new ones may only be equal to those that they follow.

    `first` has their values after the first batch of the step, if this worker computed it, and they move.
    """

    def __init__(self, modules: Iterable[nn.Module], others: Iterable[nn.Parameter]) -> None:
        left_out = set(others)
        every = {parameter: name for module in modules for name, parameter in module.named_parameters()}
        self._names = {
            parameter: name
            for parameter, name in every.items()
            if parameter not in left_out and not is_sharded(parameter)
        }
        self._fit = sum(parameter.nbytes for parameter in self._names) <= SHARE * sum(
            parameter.nbytes for parameter in left_out
        )
        self._move: bool | None = None if self._fit else False
        self._base: list[torch.Tensor] = []
        self.begin()

    def _marks(self) -> list[tuple[int, int]]:
        """Tell which parameters were written to, or have got other memory, as the first use may bring about."""
        return [(parameter._version, parameter.data_ptr() if self._fit else 0) for parameter in self._names]

    def begin(self) -> None:
        if self._base:
            torch._foreach_copy_(self._base, [parameter.detach() for parameter in self._names])
        elif self._move is not False:
            self._base = [parameter.detach().clone() for parameter in self._names]
        self._before = self._marks()
        self.first: list[torch.Tensor] = []

    def end_batch(self, number: int | None) -> None:
        """Take the result of a batch, and restore the parameters; `number` as in `Buffers.end_batch`."""
        now = self._marks()
        if self._move is False:
            for name, mark, before in zip(self._names.values(), now, self._before, strict=True):
                if mark != before:
                    raise self._refuse(name)
            return
        if self._move is None and now == self._before and all(map(torch.equal, self._names, self._base)):
            if number is not None:  # others may be computed by a model in eval() mode
                self._move = False
                self._base = []
            return
        self._move = True
        if number == 0:
            self.first = [parameter.detach().clone() for parameter in self._names]
        self._set(self._base)

    def _refuse(self, name: str) -> ConfigError:
        why = "and not from the first batch on" if self._fit else "and is too large to be copied for every batch"
        text = f"is changed in the loop over the batches, {why}: update it after that loop, once in a step"
        return ConfigError("model", name, text)

    @torch.no_grad()
    def _set(self, values: Sequence[torch.Tensor]) -> None:
        for parameter, value in zip(self._names, values, strict=True):
            parameter.copy_(value, non_blocking=True)
        self._before = self._marks()

    def commit(self, first: Sequence[torch.Tensor]) -> None:
        if first:
            self._move = True
            self._set(first)
