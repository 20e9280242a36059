"""Batches of iterable data by number: what `sharded_stream` and `whole_stream` have in common."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from elaswave.base.internals import DATASETS_INTERNALS
from elaswave.errors import ConfigError
from elaswave.script.data.epochs import BatchPosition

REPORT_EVERY = 8  # batches of a lane, or steps, after which workers report the position of a stream
STATE_BYTES_MAX = 64 << 10  # data with larger states is read from its start instead of resumed
BUFFERING_PARTS = {"BufferShuffledExamplesIterable"}  # their buffered samples are missing from their state
NO_BATCH = sentinel("NO_BATCH")
AsRank = Callable[[int], AbstractContextManager[Any]]
"""A function that returns, for a batch's number, the context in which the script sees the rank that gets the batch."""


def no_batches_error(data: Any) -> ConfigError:
    return ConfigError("loader", type(data).__name__, "has no batches; check that the data is there")


def identity_of_stream(data: Any) -> str:
    return f"{type(data).__name__} (iterable)"


class Stream:
    """Batches of iterable data by number.

    Workers `report` states from which others can resume reading near here, as JSON, and `learn` the reports of all,
    which new workers and checkpoints get as `bookmarks`.
    """

    bookmarks: Any
    is_read_by_all = True  # so that a worker has the batches of others at hand

    def __init__(self) -> None:
        self._batches: dict[BatchPosition, Any] = {}
        self._first_of_step: BatchPosition = (0, 0)
        self._first_needed: BatchPosition = (0, 0)  # earlier batches are read past, and not cached

    def begin_step(self, position: BatchPosition, *, keeps_last: bool = False) -> None:
        """Drop the cached batches before the one at which a step begins.

        `keeps_last`: those of the step before stay, as a failure may still cause that step to be repeated.
        """
        if position != self._first_of_step:
            self._first_needed = min(position, self._first_of_step) if keeps_last else position
            self._batches = {cached: batch for cached, batch in self._batches.items() if cached >= self._first_needed}
            self._first_of_step = position

    def resume(self, bookmarks: Any) -> None:
        """Continue from `bookmarks` of another worker or a checkpoint, as far as possible."""
        self.bookmarks = bookmarks


def parts_of(data: Any) -> list[Any]:
    """Return the nested iterables that make up a stream of `datasets`; empty for other data."""
    if isinstance(data, getattr(sys.modules.get("datasets"), "IterableDataset", ())):
        DATASETS_INTERNALS.check()
    parts = []
    unvisited = [getattr(data, "_ex_iterable", None)]
    while unvisited:
        if (part := unvisited.pop()) is not None:
            parts.append(part)
            unvisited += [getattr(part, "ex_iterable", None), *getattr(part, "ex_iterables", [])]
    return parts


def is_resumable(data: Any) -> bool:
    """Return whether iterable data resumes exactly from its state. Data that is not from `datasets` is assumed to."""
    parts = parts_of(data)
    has_shuffle_buffer = any(type(part).__name__ in BUFFERING_PARTS and part.buffer_size > 1 for part in parts)
    yields_tables = getattr(getattr(data, "_formatting", None), "is_table", False)
    return not has_shuffle_buffer and not (yields_tables and any(getattr(part, "batched", False) for part in parts))
