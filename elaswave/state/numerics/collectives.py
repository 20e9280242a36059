"""All that sums need of a group of workers, whatever carries the bytes."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

import torch

from elaswave.links.collectives import ExposedTensors
from elaswave.links.spans import Spans


class Collectives(Protocol):
    """Operations of `size` workers, of which this one is number `rank`; see `links.group.Group`."""

    rank: int
    size: int

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None: ...

    def all_gather(self, x: torch.Tensor, out: torch.Tensor, spans: Spans | None = None) -> None: ...

    def exposing(self, tensors: Sequence[torch.Tensor | None]) -> AbstractContextManager[ExposedTensors | None]:
        """Let all workers read each other's tensors in place; gives None where they can't."""
        ...
