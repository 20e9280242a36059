"""A write in a thread of its own, which gets any time while it makes progress, and can be given up when it doesn't."""

import threading
from collections.abc import Callable

from elaswave.base.clock import SYSTEM
from elaswave.state.checkpoint import progress

FLUSH_BYTES_PER_S = 4 << 20  # the slowest storage that is waited for while a flush or a copy shows no progress


class Abandoned(Exception):
    """Raised in a write that was given up, so that it never completes a checkpoint."""


class Writing[Result](threading.Thread):
    """A write that has begun in its own thread.

    Attributes:
        is_abandoned: it ends at its next progress, as what it reads may have changed by then.
    """

    def __init__(self, work: Callable[[], Result]) -> None:
        super().__init__(name="checkpoint", daemon=True)
        self._work = [work]  # dropped when it ends, with the state that it holds
        self._results = list[Result]()
        self._error: BaseException | None = None
        self._progressed_s = SYSTEM.monotonic()  # the time up to which it counts as moving
        self.is_abandoned = False
        self.start()

    def run(self) -> None:
        progress.listener.set(self._note_progress)
        try:
            self._results.append(self._work.pop()())
        except BaseException as error:
            self._error = error

    def _note_progress(self, flushes_bytes: int) -> None:
        if self.is_abandoned:
            raise Abandoned
        self._progressed_s = SYSTEM.monotonic() + flushes_bytes / FLUSH_BYTES_PER_S

    def is_moving(self, quiet_max_s: float) -> bool:
        """Return whether it still runs, and has made progress within this time."""
        return self.is_alive() and SYSTEM.monotonic() - self._progressed_s < quiet_max_s

    def result(self) -> Result:
        """Return what the ended write has returned, or raise what it has raised."""
        if self._error is not None:
            raise self._error
        return self._results[0]
