"""The description of training data for which each rank of a framework's script has a loader of its own."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from torch.utils.data import IterableDataset


@dataclass(frozen=True, kw_only=True, eq=False)
class RankData(IterableDataset):
    """The data set of a loop whose batch `n` is batch `n // ranks` of the loader of rank `n % ranks`.

    Attributes:
        own_loader: the loader that the script has made in this process, and may go on changing.
        own_rank: the rank for which it has made that.
        reads_own: that rank's batches come from that loader, and not from a new one.
        is_new_worker: another process has read that rank's earlier batches.
        make: returns a new loader of the rank that the script sees meanwhile.
        as_rank: returns the context in which the script sees a rank.
        set_epoch: tells a loader its epoch, as the framework does.
        length: the number of batches that a rank's loader tells, if it does.
        may_start_over: only a number of steps ends the training, so a rank may go on alone with its next pass.
        has_indices: a loader's batches follow from its batch sampler, so it can begin anywhere in an epoch.
        are_alike: all loaders have the same batches if they draw the same numbers, so each rank needs its own seed.
        digest: a digest of rank 0's first batch, as this process makes it.
    """

    ranks: int
    own_loader: Any
    own_rank: int
    make: Callable[[], Any]
    as_rank: Callable[[int], AbstractContextManager[Any]]
    set_epoch: Callable[[Any, int], None]
    length: int | None
    reads_own: bool = True
    is_new_worker: bool = False
    may_start_over: bool = False
    has_indices: bool = False
    are_alike: bool = False
    digest: str = ""

    def __iter__(self) -> Iterator[Any]:
        raise TypeError("the loaders of ranks are read by a job's loop")


def rank_data_of(loader: Any) -> RankData | None:
    data = getattr(loader, "dataset", None)
    return data if isinstance(data, RankData) else None
