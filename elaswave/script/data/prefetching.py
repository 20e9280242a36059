"""Loads a worker's next batches in advance, in the processes of a DataLoader with the script's settings."""

import multiprocessing
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from multiprocessing.process import BaseProcess
from typing import Any

from torch.utils.data import DataLoader

from elaswave.launch.bootstrap import EXIT_ORPHAN, die_with_parent
from elaswave.launch.worker import child_signals
from elaswave.script.data.epochs import BatchPosition
from elaswave.state.numerics.threads import are_flushed, flush

Upcoming = Callable[[BatchPosition], Iterator[BatchPosition]]
"""A function that yields the batches that this worker will need after a given one, as far as they are known."""


class LoaderProcessInit:
    """Initialises a loader process, and ties it to its worker, so that it doesn't outlive it."""

    def __init__(self, script_init: Callable[[int], None] | None) -> None:
        """Build a DataLoader's `worker_init_fn`: keep the script's own, and what loader processes must inherit."""
        self._script_init = script_init
        self._worker_pid = os.getpid()
        self._flushes_denormals = are_flushed()
        self._signal_log = child_signals.worker_signal_log()

    def __call__(self, number: int) -> None:
        """Set up a DataLoader process: make it die with its worker, and then call the script's `worker_init_fn`."""
        die_with_parent(self._worker_pid)
        if os.getppid() != self._worker_pid:  # the parent is a fork server, which lives as long as its children do
            threading.Thread(target=_exit_after, args=[multiprocessing.parent_process()], daemon=True).start()
        # torch has replaced the handler of SIGTERM
        child_signals.ignore_signals_shared_with(self._signal_log, is_of_loader=True)
        if self._flushes_denormals:  # a process that is no fork has not inherited it
            flush(True)
        if self._script_init is not None:
            self._script_init(number)


def _exit_after(worker: BaseProcess) -> None:
    worker.join()
    os._exit(EXIT_ORPHAN)


class Prefetcher:
    """Loads what a worker needs next, in advance.

    Args:
        data: the data set, whose `__getitems__` makes a batch of what `request_for` returns for a position.
        needs_new_processes: position -> whether to start the loader's processes anew there.
    """

    def __init__(
        self,
        loader: Any,
        data: Any,
        upcoming: Upcoming,
        request_for: Callable[[BatchPosition], list[Any]] = lambda position: [position],
        needs_new_processes: Callable[[BatchPosition], bool] = lambda position: True,
    ) -> None:
        """Prepare to load this worker's `upcoming` batches ahead of time, with the script's DataLoader settings."""
        self._script_loader = loader
        self._data = data
        self._upcoming = upcoming
        self._request_for = request_for
        self._needs_new_processes = needs_new_processes
        self._positions: Iterator[BatchPosition] = iter(())
        self._requested: deque[BatchPosition] = deque()
        self.close()

    def close(self) -> None:
        """End the loader's processes; another `get` starts them again.

        Left to the garbage collector, they would be waited for 5 s each, in the middle of a later step: by then, torch
        can't tell them to end.
        """
        self._requested.clear()
        self._loaded: Iterator[Any] = iter(())
        self._loader: DataLoader[Any] | None = None  # one with persistent_workers keeps them, too

    def get(self, position: BatchPosition) -> Any:
        """Return the batch at an (epoch, number) position; restart the prefetching if another one was expected."""
        if not (self._script_loader.num_workers or self._script_loader.pin_memory):  # nothing is loaded in advance
            return self._data.__getitems__(self._request_for(position))
        if not self._requested or self._requested[0] != position:  # a new epoch, or members have changed
            if self._needs_new_processes(position):
                self.close()  # otherwise new processes would inherit the old loader
            if self._loader is None:  # `not self._loader` would call its `__len__`
                self._loader = self._make_loader()
            self._requested.clear()
            self._positions = chain([position], self._upcoming(position))
            self._loaded = iter(self._loader)
        loaded = next(self._loaded)
        self._requested.popleft()
        return loaded

    def __iter__(self) -> Iterator[list[Any]]:
        """Yield the request for each upcoming batch. The loader takes this object for its batch sampler."""
        for position in self._positions:
            self._requested.append(position)
            yield self._request_for(position)

    def _make_loader(self) -> DataLoader[Any]:
        """Return a DataLoader with the options of the script's loader, which prefetches this worker's batches."""
        script_loader = self._script_loader
        names = ("num_workers", "pin_memory", "timeout")
        if script_loader.num_workers:
            names = *names, "prefetch_factor", "multiprocessing_context", "persistent_workers"
        options: Any = {name: getattr(script_loader, name) for name in names}
        options["worker_init_fn"] = (
            LoaderProcessInit(script_loader.worker_init_fn) if script_loader.num_workers else None
        )
        return DataLoader(self._data, batch_sampler=self, collate_fn=_as_it_is, **options)


def _as_it_is(batch: Any) -> Any:
    return batch
