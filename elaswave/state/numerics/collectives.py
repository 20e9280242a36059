"""The interface that gradient sums need from a group of workers, with any collective backend."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

import torch

from elaswave.base.ranges import Range
from elaswave.communicator.collectives import ExposedTensors
from elaswave.communicator.spans import Messages, Spans
from elaswave.communicator.torch_group import TorchGroup


class CollectiveGroup(Protocol):
    """Operations of `size` workers, of which this one is number `rank`; see `communicator.group.Group`."""

    rank: int
    size: int

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None: ...

    def all_gather(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None: ...

    def shift(self, sends: Messages, receives: Messages) -> None: ...

    def exposing(self, tensors: Sequence[torch.Tensor | None]) -> AbstractContextManager[ExposedTensors | None]:
        """Let all workers read each other's tensors in place; gives None where they can't."""
        ...


def share_of(rank: int, num_elements: int, workers: CollectiveGroup) -> Range:
    """Return the range of elements that a rank reduces, unless a collective is given spans."""
    return num_elements * rank // workers.size, num_elements * (rank + 1) // workers.size


def equal_shares(num_elements: int, workers: CollectiveGroup) -> list[Range]:
    return [share_of(rank, num_elements, workers) for rank in range(workers.size)]


def can_overlap(workers: CollectiveGroup, device: torch.device) -> bool:
    """Return whether collectives on this device's tensors may run on another stream or thread than the script's."""
    return isinstance(workers, TorchGroup) and workers.device == device
