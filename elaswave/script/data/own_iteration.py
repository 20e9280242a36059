"""Loaders that make their batches themselves, so that these don't follow from a sampler and a data set."""

import itertools
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from elaswave.errors import NotElastic
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.data.prefetching import LoaderProcessInit
from elaswave.script.data.seeds import DATA
from elaswave.script.data.streams import NO_BATCH

ITERATION = ("__iter__", "_get_iterator")
NOT_ITERATED = (
    "has its own iteration, but any worker must be able to load any batch by the sampler, the data set and collate_fn",
    "move what that iteration does into these, and give a plain DataLoader",
)


def has_own_iteration(loader: Any) -> bool:
    """Return whether a loader's class overrides the iteration of torch's or torchdata's DataLoader."""
    stateful = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", DataLoader)
    methods, *stock_methods = (
        [getattr(loader_class, name, None) for name in ITERATION]
        for loader_class in (type(loader), DataLoader, stateful)
    )
    return methods not in stock_methods


def without_own_iteration(loader: DataLoader) -> DataLoader:
    """Return a loader with the same settings that iterates as torch's does; the given one if it does so already."""
    if not has_own_iteration(loader):
        return loader
    plain = DataLoader.__new__(DataLoader)
    vars(plain).update(vars(loader), _iterator=None)
    return plain


def refuse_own_iteration(loader: DataLoader) -> None:
    """Raise NotElastic if a loader whose batches are to be loaded by their indices has its own iteration."""
    if has_own_iteration(loader):
        raise NotElastic("loader", type(loader).__name__, *NOT_ITERATED)


class IteratedLoader(IterableDataset):
    """A loader of any class as iterable data, whose samples are its batches.

    A `DataLoader` gives the same epoch whether or not this process has read earlier ones: its generators are seeded
    for each batch, and its processes don't persist.
    """

    def __init__(self, loader: Any, seed: int, set_epoch: Callable[[int], None]) -> None:
        """Wrap a loader that builds its own batches, to read it as iterable data with one batch per sample."""
        self._loader = loader
        self._seed = seed
        self._set_epoch = set_epoch
        self._epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch
        self._set_epoch(epoch)

    def __iter__(self) -> Iterator[Any]:
        return self._seeded_batches() if issubclass(type(self._loader), DataLoader) else iter(self._loader)

    def _seeded_batches(self) -> Iterator[Any]:
        """Yield the loader's batches, seeding the random generators that it holds by epoch and batch number."""
        loader = self._loader
        generators = OwnGenerators()
        parts = ("generator", "sampler", "batch_sampler", "dataset", "collate_fn")
        generators.find({name: getattr(loader, name, None) for name in parts})
        with generators.seeded(self._seed, DATA, self._epoch, 0), _starting_processes(loader):
            batches = iter(loader)
            batch = next(batches, NO_BATCH)  # a generator starts them only now
        for number in itertools.count(1):
            if batch is NO_BATCH:
                return
            yield batch
            with generators.seeded(self._seed, DATA, self._epoch, number):
                batch = next(batches, NO_BATCH)


@contextmanager
def _starting_processes(loader: DataLoader) -> Generator[None]:
    """Let a loader start new processes in this context, which end with its iterator or with this worker."""
    settings = vars(loader)
    if not settings.get("num_workers"):
        yield
        return
    script_init = loader.worker_init_fn
    settings.update(worker_init_fn=LoaderProcessInit(script_init), _iterator=None)
    try:
        yield
    finally:
        settings.update(worker_init_fn=script_init, _iterator=None)
