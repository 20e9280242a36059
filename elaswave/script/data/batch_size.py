"""Reads and changes the batch size of a loader."""

import copy
from typing import Any

from torch.utils.data import BatchSampler, DataLoader


def batch_size_of(loader: DataLoader) -> int | None:
    """Return a loader's batch size; None if the script makes its batches itself."""
    return loader.batch_sampler.batch_size if type(loader.batch_sampler) is BatchSampler else loader.batch_size


def with_batch_size(loader: DataLoader, size: int | None) -> DataLoader:
    if size is None or batch_size_of(loader) in (None, size):
        return loader
    batch_sampler: Any = copy.copy(loader.batch_sampler)
    batch_sampler.batch_size = size
    resized = copy.copy(loader)
    vars(resized).update(batch_size=loader.batch_size and size, batch_sampler=batch_sampler)
    return resized
