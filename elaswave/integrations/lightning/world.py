"""Lets Lightning's DDP strategies run on the process group of a job's ranks."""

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from elaswave.errors import ConfigError
from elaswave.integrations.interface import launched
from elaswave.integrations.interface.accelerate_state import answered_by
from elaswave.integrations.interface.framework_seed import seed_of_job
from elaswave.integrations.interface.launched import default_group, local_ranks, role, world
from elaswave.integrations.interface.process_group import FrameworkCall, calling, run_collective
from elaswave.integrations.lightning.package import CPUAccelerator, RunningStage, _get_distributed_sampler

SEED_VARIABLE = "PL_GLOBAL_SEED"  # where `seed_everything` stores its seed


def seed_of_lightning() -> int | None:
    """Return the seed of `seed_everything`, if any; in a new worker it becomes the job's, also for Lightning."""
    if SEED_VARIABLE not in os.environ:
        return None
    seed = seed_of_job(int(os.environ[SEED_VARIABLE]))
    os.environ[SEED_VARIABLE] = str(seed)
    return seed


def claim_global_rank() -> int:
    """Return the global rank if the script asks, and 0 if Lightning does.

    Lightning seeds the processes of a loader by the rank, and batches must not depend on their worker.
    """
    return world.claim_rank() if role.is_script_asking() else 0


_AnyStrategy: Any = object  # tells type checkers that the attributes of `InWorld` come from another base


class InWorld(_AnyStrategy):
    """A mixin that gives a DDP strategy the size, ranks and process group of `world`; put it first among the bases."""

    broadcast_name = "strategy.broadcast"  # in messages
    world_size: Any = answered_by(lambda: world.size)
    global_rank: Any = answered_by(claim_global_rank)
    local_rank: Any = answered_by(local_ranks.claim_local_rank)
    num_nodes: Any = answered_by(lambda: world.size // local_ranks.node_size)
    node_rank: Any = answered_by(lambda: world.rank // local_ranks.node_size)

    @property
    def root_device(self) -> torch.device:
        if self.accelerator is None or type(self.accelerator).__name__ == CPUAccelerator.__name__:
            return torch.device("cpu")
        return self.accelerator.get_parallel_devices([launched.device_index or 0])[0]

    @property
    def parallel_devices(self) -> list[torch.device] | None:
        """One device for each rank of this node. Each sees its own under the same name."""
        return None if self.accelerator is None else [self.root_device] * local_ranks.node_size

    @parallel_devices.setter
    def parallel_devices(self, _: Any) -> None:
        """Ignore the devices that Lightning finds in one worker."""

    def _configure_launcher(self) -> None:
        """Leave the strategy without a launcher, as the agent starts all workers."""

    def barrier(self, *args: Any, **more: Any) -> None:
        with calling(FrameworkCall("barrier")):  # so that Lightning also finds the group after an undivided evaluation
            super().barrier(*args, **more)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        return run_collective(world, FrameworkCall(self.broadcast_name), partial(super().broadcast, src=src), obj)

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        gather = partial(super().all_gather, group=group, sync_grads=sync_grads)
        return run_collective(world, FrameworkCall("all_gather", has_gradients=sync_grads), gather, tensor)


def name_backend(strategy: Any) -> None:
    """Give the process group the name of the backend that a strategy would have made it with."""
    strategy._process_group_backend = default_group.name_backend(strategy.root_device, strategy.process_group_backend)


def run_reduction(reduce: Callable[..., Any], tensor: Any, group: Any, reduce_op: Any) -> Any:
    """Run a DDP strategy's own reduction; see `run_collective`."""
    collective = partial(reduce, group=group, reduce_op=reduce_op or "sum")
    return run_collective(world, FrameworkCall("all_reduce"), collective, tensor)


FEWER_PARTS = "a rank has no worker, so Trainer.predict divides all data among rank {ranks}, and has fewer parts"


class DividedPrediction:
    """The division of the data of `Trainer.predict` among the present workers, as DDP divides it among ranks."""

    def __init__(self) -> None:
        self._ranks = world.collectives.ranks_present("Trainer.predict")
        if len(self._ranks) < world.size:
            role.tell(FEWER_PARTS.format(ranks=", ".join(map(str, self._ranks))))

    def sampler_for(self, loader: DataLoader, shuffle: bool, mode: RunningStage | None = None) -> Any:
        """Return the sampler for this worker's part of the data, in place of Lightning's `_resolve_sampler`."""
        if isinstance(loader.dataset, IterableDataset) or isinstance(loader.sampler, DistributedSampler):
            return loader.sampler
        index = self._ranks.index(world.rank) if world.rank in self._ranks else 0
        return _get_distributed_sampler(loader, shuffle, 0, mode=mode, num_replicas=len(self._ranks), rank=index)

    def check_complete(self) -> None:
        """Raise ConfigError if a worker has failed during the prediction, so that its part is missing. Collective."""
        if len(world.collectives.ranks_present("Trainer.predict")) < len(self._ranks):
            raise ConfigError("Trainer.predict", "incomplete", "a worker has failed with its part; predict again")
