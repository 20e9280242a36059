"""Lets a data set and a collator see the rank whose data they load, whichever worker runs them."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from elaswave.errors import NotElastic
from elaswave.integrations.interface.places import ImitatedRank
from elaswave.integrations.interface.world import World
from elaswave.script.data.streams import NO_BATCH

WHILE_LOADING = (
    "is called while a batch is loaded, which a worker does alone, so it has only this rank's value",
    "call it where the batch is computed",
)


class RankLoading:
    """Loads data as a given rank."""

    def __init__(self, world: World) -> None:
        self._world = world

    def load_as_rank(self, stream: Iterable[Any], rank: int) -> Iterator[Any]:
        """Iterate over a stream whose code sees this rank and the world size, also in a loader's processes."""
        return loaded_within(partial(self.loading_as, rank), stream)

    def loading_as(self, rank: int) -> AbstractContextManager[None]:
        """Return the context in which a data set and a collator see this rank."""
        return self._world.as_rank(ImitatedRank(rank, self._gather_while_loading, is_loading=True))

    def _gather_while_loading(self, name: str, value: Any) -> list[Any]:
        """Let a barrier pass during data loading, and refuse any other collective."""
        if name != "barrier":
            raise NotElastic("a collective", name, *WHILE_LOADING)
        return [value] * self._world.job_size


def loaded_within(context: Callable[[], AbstractContextManager[None]], batches: Iterable[Any]) -> Iterator[Any]:
    """Yield batches that are loaded within a context; the code that takes them runs outside of it."""
    with context():
        iterator = iter(batches)
    while True:
        with context():
            batch = next(iterator, NO_BATCH)
        if batch is NO_BATCH:
            return
        yield batch
