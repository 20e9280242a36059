"""Reads and changes the batch size of a loader."""

import copy
from typing import Any

from torch.utils.data import BatchSampler, DataLoader


def batch_size_of(loader: DataLoader) -> int | None:
    """Return a loader's batch size; None if the script makes its batches itself."""
    return loader.batch_sampler.batch_size if type(loader.batch_sampler) is BatchSampler else loader.batch_size


def with_batch_size(loader: DataLoader, size: int | None) -> DataLoader:
    """Return a copy of a loader with this batch size; the loader itself if its size can't or needn't change."""
    if size is None or batch_size_of(loader) in (None, size):
        return loader
    batch_sampler: Any = copy.copy(loader.batch_sampler)
    batch_sampler.batch_size = size
    resized = copy.copy(loader)
    # `DataLoader` refuses to have these assigned. Its `batch_size` is None if it was given a batch sampler.
    vars(resized).update(batch_size=loader.batch_size and size, batch_sampler=batch_sampler)
    return resized
