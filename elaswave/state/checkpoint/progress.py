"""Tells a slow write from a stalled one. A write runs in a thread of its own, which notes all that the storage takes.

So whoever waits for it can give it any time while it moves, and can give it up when it doesn't.
"""

import threading
from collections.abc import Buffer, Callable
from typing import IO, Any

from elaswave.base.clock import SYSTEM

CHUNK_BYTES = 16 << 20
FLUSH_BYTES_PER_S = 4 << 20  # the slowest storage that is waited for while a flush or a copy shows no progress


class Abandoned(Exception):
    """Raised in a write that was given up, so that it never completes a checkpoint."""


class Writing[Result](threading.Thread):
    """A write that has begun in its own thread.

    Attributes:
        progressed_s: the monotonic time up to which it counts as moving.
        is_abandoned: it ends at its next progress, as what it reads may have changed by then.
    """

    def __init__(self, work: Callable[[], Result]) -> None:
        super().__init__(name="checkpoint", daemon=True)
        self._work = [work]  # dropped when it ends, with the state that it holds
        self._results = list[Result]()
        self._error: BaseException | None = None
        self.progressed_s = SYSTEM.monotonic()
        self.is_abandoned = False
        self.start()

    def run(self) -> None:
        try:
            self._results.append(self._work.pop()())
        except BaseException as error:
            self._error = error

    def is_moving(self, quiet_max_s: float) -> bool:
        """Return whether it still runs, and has made progress within this time."""
        return self.is_alive() and SYSTEM.monotonic() - self.progressed_s < quiet_max_s

    def result(self) -> Result:
        """Return what the ended write has returned, or raise what it has raised."""
        if self._error is not None:
            raise self._error
        return self._results[0]


def note(flushes_bytes: int = 0) -> None:
    """Note that this thread's write has made progress; `flushes_bytes` are those that its next call waits for."""
    if isinstance(writing := threading.current_thread(), Writing):
        if writing.is_abandoned:
            raise Abandoned
        writing.progressed_s = SYSTEM.monotonic() + flushes_bytes / FLUSH_BYTES_PER_S


class _NotingFile:
    """A binary file that notes the progress of its writes, also within a large one."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.num_bytes = 0

    def write(self, data: Buffer) -> int:
        view = memoryview(data)
        for start in range(0, view.nbytes, CHUNK_BYTES):
            self._file.write(view.cast("B")[start : start + CHUNK_BYTES])
            note()
        self.num_bytes += view.nbytes
        return view.nbytes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


def write_into(file: IO[bytes], content: Callable[[IO[bytes]], object]) -> None:
    """Let `content` write into a file, and note its progress. Caches may have it all until the file is closed."""
    noting: Any = _NotingFile(file)
    content(noting)
    note(noting.num_bytes)
