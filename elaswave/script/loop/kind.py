"""The record that says what kind of loop a job runs: who drives it, for how many ranks, and over what data."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from torch.utils.data import DataLoader


class Driver(Enum):
    """The code that iterates over the training's data."""

    JOB_STEPS = auto()  # the script, over `job.steps`
    PREPARED_LOADER = auto()  # the script, over a loader of Accelerate or Fabric
    FRAMEWORK = auto()  # the Trainer or Lightning


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopKind:
    """What an adapter says of each of its loops. The defaults describe a loop over `job.steps`.

    Attributes:
        world_size: the number of ranks that the script sees, however many workers the job has.
        data_ranks: the number of those that get different batches; a model-parallel group counts once.
        loader: the loader of this loop. A stream has the batches that it yields, unless its run has begun with lanes.
        dataset_epoch: returns for an epoch of the job what the `set_epoch` of that loader's data set gets; None if the
            framework doesn't call it.
        reordered: returns for a seed a loader whose sampler replaces the script's; only its order is used.
        streams_of_ranks: the part of the loader's stream that each rank reads; empty if they take turns in all of it.
        as_rank: returns for a batch's number the context in which the batch is loaded.
        loads_by_rank: streams, and the code that makes the loader, see their ranks. A run keeps this from its start.
        batches_by_substep: each substep of a trainer that generates is a batch of its own. A run keeps this, too.
    """

    driver: Driver = Driver.JOB_STEPS
    world_size: int = 1
    data_ranks: int = 1
    loader: DataLoader | None = None
    dataset_epoch: Callable[[int], int] | None = None
    reordered: Callable[[int], DataLoader] | None = None
    streams_of_ranks: Sequence[Any] = ()
    as_rank: Callable[[int], AbstractContextManager[Any]] = nullcontext
    loads_by_rank: bool = False
    batches_by_substep: bool = False
