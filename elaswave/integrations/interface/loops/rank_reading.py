"""Decides whether the training data of Accelerate or Fabric sees its rank, and which loader the job then reads."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Any

from torch import nn
from torch.utils.data import DataLoader

from elaswave.integrations.interface import checkpointing, launched
from elaswave.job import Job

REMEMBERED_MAX = 4  # loaders whose ranks were compared; a script may make a new one for each epoch


class RankReading:
    """How the training loops of one `Accelerator` or `Fabric` read their loaders.

    Attributes:
        as_iterated: returns for a script's loader the one that the framework iterates over.
        loader_of_job: the framework's rule; see `own_loaders.loader_of_job`.
    """

    def __init__(self, job: Job, models: Sequence[nn.Module]) -> None:
        """Set up the cached choice of the loader that the job reads for a script's loader; by default that loader."""
        self._job = job
        self._models = models
        self.as_iterated: Callable[[DataLoader], DataLoader] = lambda loader: loader
        self.loader_of_job: Callable[[DataLoader], DataLoader] = lambda loader: loader
        self._remembered = lru_cache(REMEMBERED_MAX)(self._apply_rule)

    def _apply_rule(self, loader: DataLoader) -> DataLoader:
        return self.loader_of_job(self.as_iterated(loader))

    @cached_property
    def is_by_rank(self) -> bool:
        """Whether the data sees its rank; see `LoopKind.loads_by_rank`."""
        return self._may_be_by_rank(None)

    def resume(self, position: Mapping[str, Any] | None) -> None:
        """Decide whether the data sees its rank: as in the run that saved `position`, or as in a new run for None."""
        self.is_by_rank = self._may_be_by_rank(position)

    def _may_be_by_rank(self, position: Mapping[str, Any] | None) -> bool:
        return bool(launched.unedited_script) and checkpointing.may_load_by_rank(self._job, position, self._models)

    def for_job(self, loader: DataLoader) -> DataLoader:
        """Return the loader that the job reads in place of the script's."""
        return self._remembered(loader) if self.is_by_rank else loader

    def for_one_worker(self, loader: DataLoader) -> DataLoader:
        """Return the loader from which a worker reads the batches of all ranks."""
        return self.as_iterated(loader) if launched.unedited_script else loader
