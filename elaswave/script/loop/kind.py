"""The record that says what kind of loop a job runs: who drives it, for how many ranks, and over what data."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

if TYPE_CHECKING:
    from elaswave.script.data.batches import Batches

BY_RANK_KEY = "loads_by_rank"  # in a checkpoint, as are the next two; see `LoopKind`
BY_SUBSTEP_KEY = "batches_by_substep"
SANITY_KEY = "follows_sanity_check"


class Driver(Enum):
    """The code that iterates over the training's data."""

    JOB_STEPS = auto()  # the script, over `job.steps`
    PREPARED_LOADER = auto()  # the script, over a loader that a framework has prepared, as Accelerate does
    FRAMEWORK = auto()  # a framework's own loop, such as the Trainer's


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
        round_size: a stream that ends before the epoch's limit loses its last batches, unless they are so many.
        as_rank: returns for a batch's number the context in which the batch is loaded.
        loads_by_rank: streams, and the code that makes the loader, see their ranks. A run keeps this from its start.
        batches_by_substep: each substep of a trainer that generates is a batch of its own. A run keeps this, too.
        follows_sanity_check: a framework's sanity check has come before the first loop. A run keeps this, too.
        reads_gradients: the framework calls hooks of the script between a step's batches and its update.
    """

    driver: Driver = Driver.JOB_STEPS
    world_size: int = 1
    data_ranks: int = 1
    loader: DataLoader | None = None
    dataset_epoch: Callable[[int], int] | None = None
    reordered: Callable[[int], DataLoader] | None = None
    streams_of_ranks: Sequence[Any] = ()
    round_size: int = 1
    as_rank: Callable[[int], AbstractContextManager[Any]] = nullcontext
    loads_by_rank: bool = False
    batches_by_substep: bool = False
    follows_sanity_check: bool = False
    reads_gradients: bool = False

    @property
    def is_of_framework(self) -> bool:
        return self.driver is Driver.FRAMEWORK

    @property
    def ranks_in_round(self) -> int:
        """The number of batches between two calls of a framework's hooks; 0 if no framework drives the loop."""
        return self.data_ranks if self.is_of_framework else 0

    def for_loader(self, loader: Any) -> LoopKind:
        """Return the kind of a loop over a loader: this one for the adapter's loader, and else that of `job.steps`."""
        return self if loader is self.loader else LoopKind()

    def marks(self) -> dict[str, bool]:
        """Return the checkpoint's entries for the rules of data loading that a run keeps from its start."""
        rules = {
            BY_RANK_KEY: self.loads_by_rank,
            BY_SUBSTEP_KEY: self.batches_by_substep,
            SANITY_KEY: self.follows_sanity_check,
        }
        return {key: True for key, holds in rules.items() if holds}

    def order_for(self, seed: int) -> DataLoader | None:
        """Return the loader whose order the data has by the framework's rules; None if it has the script's own."""
        return self.reordered(seed) if self.reordered else None

    def dataset_epoch_in(self, epoch: int, batches: Batches) -> int | None:
        """Return what the data set's `set_epoch` gets for an epoch, or None for no call.

        In a loop of the script's own, only a stream is told its pass, which the script can't see.
        """
        if batches.loader is self.loader:
            return None if self.dataset_epoch is None else self.dataset_epoch(epoch)
        return epoch if batches.stream else None
