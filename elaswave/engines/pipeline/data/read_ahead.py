"""Prefetches the batches of the current step and of the next one in a thread, while the current step's passes run.

The thread lives only as long as those passes, and one read runs at a time, so no data set needs to be thread-safe, and
a script may use its data set between steps. Results are found by their samples, so no change of plan makes one wrong.

Only a data set that is `repeatable` is read so. Any other may draw from the global generators, which the layers seed
meanwhile, or be changed by the script before each step. Neither can be ruled out by watching it.
"""

import threading
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from elaswave.base.clock import SYSTEM
from elaswave.base.log import warn_once, worker_log
from elaswave.engines.pipeline.data.microbatch import SampleIds
from elaswave.engines.pipeline.data.torch_dataset import CollatedDataset, StreamDataset

type Read[T] = Callable[[Sequence[int]], T]

WAITED_MIN_S = 10.0  # a worker that has waited so long for data, and for this share of its time, says so
WAITED_SHARE = 0.05
WAITS = (
    "steps wait for their data. If the data set draws from no global random generator, and its samples never change, "
    "give it `repeatable = True`, so that they are read ahead"
)


class ReadAhead:
    """Holds what was read ahead: this worker's part of at most two steps.

    Attributes:
        sources: by name, the script's objects that make the samples.
        around_loading: returns the context of a step's reads.
    """

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self.sources = dataset.sources if isinstance(dataset, CollatedDataset) else {"source": dataset}
        self.stream = dataset if isinstance(dataset, StreamDataset) else None
        self.around_loading: Callable[[], AbstractContextManager[object]] = nullcontext
        self._is_on = getattr(dataset, "repeatable", False)
        self._reads: dict[tuple[Read[Any], Sequence[int], int | None], Future[Any]] = {}
        self._lock = threading.Lock()
        self._began_s = SYSTEM.monotonic()
        self._waited_s = 0.0

    def take[T](self, read: Read[T], ids: Sequence[int]) -> T:
        """Return `read(ids)`: the prefetched result, waiting for it if need be, or else by calling it now.

        A read that has failed in the thread is tried again, as some sources serve only the thread that has opened them.
        """
        ahead = self._reads.pop((read, tuple(ids), getattr(ids, "first", None)), None)
        if ahead is not None and ahead.exception() is None:
            return ahead.result()
        return self._read(read, ids)

    def forget(self) -> None:
        """Drop all that was read, as the script has changed the data set."""
        self._reads = {}
        if isinstance(self._dataset, CollatedDataset):
            self._dataset.follow_change()

    def _read[T](self, read: Read[T], ids: Sequence[int]) -> T:
        with self._lock:
            began_s = SYSTEM.monotonic()
            result = read(ids)
            self._waited_s += SYSTEM.monotonic() - began_s
        return result

    @contextmanager
    def reading(self, wanted: Iterable[tuple[Read[Any], SampleIds]]) -> Generator[None]:
        """Prefetch the `wanted` reads in order until this context ends, and drop results that are no longer wanted."""
        with self.around_loading():
            yield from self._reading(wanted)

    def _reading(self, wanted: Iterable[tuple[Read[Any], SampleIds]]) -> Generator[None]:
        """Run the body of `reading`. A data set that can't be prefetched only gets a warning if steps wait for it."""
        if not self._is_on:
            if self._waited_s > max(WAITED_MIN_S, WAITED_SHARE * (SYSTEM.monotonic() - self._began_s)):
                warn_once(worker_log, WAITS)
            yield
            return
        thread = ThreadPoolExecutor(1, "read-ahead")
        earlier = self._reads
        self._reads = {}
        try:
            for read, ids in wanted:
                key = read, tuple(ids), ids.first
                self._reads[key] = earlier.get(key) or thread.submit(self._read, read, ids)
            del earlier
            yield
        finally:
            thread.shutdown(cancel_futures=True)
            self._reads = {key: ahead for key, ahead in self._reads.items() if not ahead.cancelled()}
