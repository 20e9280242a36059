"""The loaders of Lightning's validation and test, one for each rank, as DDP makes them."""

from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from elaswave.integrations.interface import data_parallel
from elaswave.integrations.lightning.loaders import with_sampler
from elaswave.integrations.lightning.package import (
    MisconfigurationException,
    _get_distributed_sampler,
    _is_dataloader_shuffled,
    _update_dataloader,
)

OF_RANKS = "elaswave_loaders"  # the attribute by which a rank's loader knows those of the others


class RankLoaders:
    """The validation loaders of all ranks, each created when it is first needed.

    A worker has only that of its own rank until another worker fails.
    """

    def __init__(self, trainer: Any, given: DataLoader, ranks: int) -> None:
        """Set up a cache of the validation or test loaders that DDP would derive from `given` for each of `ranks`."""
        self.given = given
        self._ranks = ranks
        self._stage = trainer.state.stage
        self._overfit_batches = trainer.overfit_batches
        self._made = dict[int, DataLoader]()

    def of(self, rank: int) -> DataLoader:
        """Return a rank's validation loader, and create it at the first call."""
        if rank not in self._made:
            self._made[rank] = self._make(rank)
            setattr(self._made[rank], OF_RANKS, self)
        return self._made[rank]

    def _make(self, rank: int) -> DataLoader:
        """Create a rank's loader, with the script's `DistributedSampler` set to that rank, or else with Lightning's."""
        given = self.given
        if isinstance(given.sampler, DistributedSampler):
            return with_sampler(given, data_parallel.sampler_of_rank(given.sampler, rank, self._ranks), self._stage)
        options = given, _is_dataloader_shuffled(given), self._overfit_batches, self._stage
        sampler = _get_distributed_sampler(*options, num_replicas=self._ranks, rank=rank)
        return _update_dataloader(given, sampler, self._stage)


def divided(trainer: Any, loader: Any, rank: int, ranks: int) -> Any:
    """Return a rank's loader with a distributed sampler; the loader itself if DDP wouldn't divide it."""
    if is_divided(loader):  # Lightning has put it into the script's CombinedLoader before
        loader = getattr(loader, OF_RANKS).given
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return loader
    if isinstance(loader.sampler, DistributedSampler):
        has_shares = loader.sampler.num_replicas > 1
        # A successor's script is told rank 0 in its setup, while the job doesn't count it as the main worker yet.
        rank = loader.sampler.rank if loader.sampler.num_replicas == ranks else rank
    else:
        has_shares = trainer._accelerator_connector.use_distributed_sampler
    try:
        return RankLoaders(trainer, loader, ranks).of(rank) if has_shares else loader
    except MisconfigurationException, TypeError:  # DDP refuses such a loader
        return loader


def is_divided(loader: Any) -> bool:
    return isinstance(loader, DataLoader) and OF_RANKS in vars(loader)


def loader_of_rank(loader: Any, rank: int) -> Any:
    """Return another rank's version of `loader`, which Lightning has set up, and whose processes it seeds."""
    if not is_divided(loader):
        return loader
    of_rank = getattr(loader, OF_RANKS).of(rank)
    of_rank.worker_init_fn = loader.worker_init_fn
    return of_rank
