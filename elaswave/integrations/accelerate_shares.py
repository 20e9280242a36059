"""A rank's part of an evaluation, from Accelerate's own loader, which tells `gather_for_metrics` its repetitions."""

import copy
from collections.abc import Iterator
from typing import Any

import torch
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import BatchSampler, DataLoader, RandomSampler


class RankShare:
    """`config`: the `DataLoaderConfiguration`."""

    def __init__(self, config: Any, loader: DataLoader, rank: int, ranks: int) -> None:
        self._generator = torch.Generator()
        self._loader: Any = prepare_data_loader(
            self._with_common_order(loader),
            num_processes=ranks,
            process_index=rank,
            dispatch_batches=False,
            even_batches=config.even_batches,
        )

    def _with_common_order(self, loader: DataLoader) -> DataLoader:
        """Accelerate would give the script's sampler a generator, and broadcast its state before each loop."""
        if type(loader.sampler) is not RandomSampler or loader.sampler.generator is not None:
            return loader
        sampler = copy.copy(loader.sampler)
        sampler.generator = self._generator
        batch_sampler = copy.copy(loader.batch_sampler)
        if isinstance(batch_sampler, BatchSampler):
            batch_sampler.sampler = sampler
        seeded = copy.copy(loader)
        vars(seeded).update(sampler=sampler, batch_sampler=batch_sampler)
        return seeded

    def __len__(self) -> int:
        return len(self._loader)

    def batches(self, epoch: int) -> Iterator[Any]:
        loader = self._loader
        self._generator.manual_seed(epoch)
        loader.iteration = epoch
        try:
            yield from loader
        finally:
            if loader.gradient_state.initialized and loader in loader.gradient_state.dataloader_references:
                loader.end()  # the script has left its loop
