"""Parameters that forward() changes, as it does buffers: renormalised embeddings, and teachers.

Such a parameter takes its value from the step's first batch, like a buffer with the rule "first". It is cheaper for a
script to update the parameter after the loop over batches.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Any

import torch
from torch import nn

from elaswave.errors import NotElastic
from elaswave.state import max_norm
from elaswave.state.placeholders import is_sharded


class RenormalizedEmbeddings:
    """The embeddings with `max_norm` in a loop's modules; see `state.max_norm`.

    `Buffers` begins each pass with `begin` and `discard_batches`.

    Attributes:
        row_counts: for each embedding and each row, the number of this worker's batches that have renormalised the row.
    """

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        layers = [layer for module in modules for layer in module.modules()]
        self._layers: list[Any] = [layer for layer in layers if max_norm.limit_of(layer) is not None]

    @property
    def weights(self) -> list[nn.Parameter]:
        return [layer.weight for layer in self._layers if isinstance(layer.weight, nn.Parameter)]

    def begin(self) -> None:
        self._start_values = [layer.weight.detach().clone() for layer in self._layers]

    def discard_batches(self) -> None:
        self.row_counts = [torch.zeros(len(weight), dtype=torch.int64) for weight in self._start_values]

    def end_batch(self, *, counts: bool) -> None:
        """Undo a batch's renormalisation of rows, and count those rows if the batch `counts`."""
        for layer, start_value, rows in zip(self._layers, self._start_values, self.row_counts, strict=True):
            changed = max_norm.changed_rows(layer.weight, start_value)
            if changed.any():
                layer.weight.detach().copy_(start_value)
                if counts:
                    rows.add_(changed.cpu())

    @torch.no_grad()
    def commit(self, row_counts: Sequence[torch.Tensor]) -> None:
        """Renormalise the rows whose count, summed over all workers, is not 0."""
        for layer, counts in zip(self._layers, row_counts, strict=True):
            looked_up = counts.nonzero().view(-1)
            if len(looked_up) and (limit := max_norm.limit_of(layer)) is not None:
                max_norm.renormalize(layer.weight, looked_up, limit)


UNTRAINED_RATIO_MAX = 2
"""Untrained parameters may have so many times the size of the trained ones: their copies take the memory of an
optimizer's state, which does not exist in the first step.
"""


class _Motion(Enum):
    """Whether forward() changes the untrained parameters."""

    UNKNOWN = auto()  # no batch has shown it yet
    STILL = auto()
    MOVING = auto()


class ForwardUpdatedParameters:
    """Parameters that forward() changes though no optimizer trains them, such as a teacher that follows its student.

    As for buffers, the step's first batch decides, so they move once in a step, whichever worker computes what. If any
    moves in the first batch of a loop, all are taken to do so: new ones may only be equal to those that they follow.
    """

    def __init__(self, modules: Iterable[nn.Module], trained: Iterable[nn.Parameter]) -> None:
        """Select the untrained, unsharded parameters, which forward() may update in place, as it does an EMA teacher.

        If copies of them would take too much memory, they are expected to stay constant.
        """
        left_out = set(trained)
        names = {parameter: name for module in modules for name, parameter in module.named_parameters()}
        self._names = {
            parameter: name
            for parameter, name in names.items()
            if parameter not in left_out and not is_sharded(parameter)
        }
        self._copies_fit = sum(parameter.nbytes for parameter in self._names) <= UNTRAINED_RATIO_MAX * sum(
            parameter.nbytes for parameter in left_out
        )
        self._motion = _Motion.UNKNOWN if self._copies_fit else _Motion.STILL
        self._start_values: list[torch.Tensor] = []

    def _write_marks(self) -> list[tuple[int, int]]:
        """Return each parameter's version and address, which change when it is written to or gets other memory.

        A parameter's first use may give it other memory.
        """
        return [(parameter._version, parameter.data_ptr() if self._copies_fit else 0) for parameter in self._names]

    def note_start_values(self) -> None:
        """Record the untrained parameters' values, which `end_batch` restores after each micro-batch."""
        if self._start_values:
            torch._foreach_copy_(self._start_values, [parameter.detach() for parameter in self._names])
        elif self._motion is not _Motion.STILL:
            self._start_values = [parameter.detach().clone() for parameter in self._names]
        self._marks_before = self._write_marks()

    def end_batch(self, number: int | None) -> list[torch.Tensor]:
        """Undo what a batch's forward() has done to the untrained parameters.

        Returns the values that it has left if it is batch 0 and they move; otherwise none. `number` is None for a batch
        that doesn't count. Raises NotElastic if a parameter changes of which there is no copy.
        """
        marks = self._write_marks()
        if self._motion is _Motion.STILL:
            for name, mark, before in zip(self._names.values(), marks, self._marks_before, strict=True):
                if mark != before:
                    raise self._refuse(name)
            return []
        if (
            self._motion is _Motion.UNKNOWN
            and marks == self._marks_before
            and all(map(torch.equal, self._names, self._start_values, strict=False))
        ):
            if number is not None:  # others may be computed by a model in eval() mode
                self._motion = _Motion.STILL
                self._start_values = []
            return []
        self._motion = _Motion.MOVING
        of_first_batch = [parameter.detach().clone() for parameter in self._names] if number == 0 else []
        self._set(self._start_values)
        return of_first_batch

    def _refuse(self, name: str) -> NotElastic:
        why = "and not from the first batch on" if self._copies_fit else "and is too large to be copied for every batch"
        reason = f"is changed in the loop over the batches, {why}"
        return NotElastic("model", name, reason, "update it after that loop, once in a step")

    @torch.no_grad()
    def _set(self, values: Sequence[torch.Tensor]) -> None:
        for parameter, value in zip(self._names, values, strict=True):
            parameter.copy_(value, non_blocking=True)
        self._marks_before = self._write_marks()

    def commit(self, first: Sequence[torch.Tensor]) -> None:
        """Set the parameters to their values after the step's first batch, if there are such values."""
        if first:
            self._motion = _Motion.MOVING
            self._set(first)
