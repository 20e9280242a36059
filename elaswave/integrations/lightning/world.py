"""Size, rank and collectives of Lightning's strategies, answered by the job's `World`."""

from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from elaswave.errors import ConfigError
from elaswave.integrations.interface.accelerate_state import answered_by
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.interface.world import reduction_of, with_rows_of
from elaswave.integrations.lightning.package import RunningStage, _get_distributed_sampler


def claim_global_rank() -> int:
    """Return the global rank if the script asks, and 0 if Lightning does.

    Lightning seeds the processes of a loader by the rank, and batches must not depend on their worker.
    """
    return world.claim_rank() if role.is_script_asking() else 0


class InWorld:
    """A mixin that gives a strategy the size, ranks and collectives of `world`; put it first among the bases."""

    world_size: Any = answered_by(lambda: world.size)
    global_rank: Any = answered_by(claim_global_rank)
    local_rank: Any = answered_by(world.claim_local_rank)
    num_nodes: Any = answered_by(lambda: world.size // world.node_size)
    node_rank: Any = answered_by(lambda: world.rank // world.node_size)

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        parts = world.gather("all_gather", tensor if sync_grads else tensor.detach())
        return (
            tensor if len(parts) == 1 else torch.stack([with_rows_of(tensor, part).to(tensor.device) for part in parts])
        )

    def all_reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        if not isinstance(tensor, torch.Tensor):
            return tensor
        reduced = world.reduce("all_reduce", tensor.detach(), reduction_of(reduce_op))
        return tensor if world.size == 1 else reduced


class DividedPrediction:
    """The division of the data of `Trainer.predict` among the present workers, as DDP divides it among ranks."""

    def __init__(self) -> None:
        self._ranks = world.ranks_present("Trainer.predict")

    def sampler_for(self, loader: DataLoader, shuffle: bool, mode: RunningStage | None = None) -> Any:
        """Return the sampler for this worker's part of the data, in place of Lightning's `_resolve_sampler`."""
        if isinstance(loader.dataset, IterableDataset) or isinstance(loader.sampler, DistributedSampler):
            return loader.sampler
        index = self._ranks.index(world.rank) if world.rank in self._ranks else 0
        return _get_distributed_sampler(loader, shuffle, 0, mode=mode, num_replicas=len(self._ranks), rank=index)

    def check_complete(self) -> None:
        """Raise ConfigError if a worker has failed during the prediction, so that its part is missing. Collective."""
        if len(world.ranks_present("Trainer.predict")) < len(self._ranks):
            raise ConfigError("Trainer.predict", "incomplete", "a worker has failed with its part; predict again")
