"""Keeps a local rank for the successor of the main worker, which writes the script's logs.

No spare can replace that worker, as its successor must run the script from the first line.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from elaswave.base.topology import View
from elaswave.control.node.worker import Worker


@dataclass(frozen=True, slots=True)
class _Awaited:
    main: str  # the worker that it follows as the main one
    local_rank: int
    since: float


@dataclass(slots=True)
class Succession:
    """What one node knows of the main worker and its successor; see `messages.Report` for the public fields."""

    main: str = ""
    no_successor_for: str = ""
    _awaited: _Awaited | None = None  # the successor that this node's launcher is to start

    def note_end(self, now: float, worker: Worker) -> None:
        """If the ended worker was the main one, reserve its local rank for a new process.

        This must happen before any view tells of the end, as a spare would take the rank at once.
        """
        if worker.is_main and worker.rank >= 0:
            self._awaited = _Awaited(worker.worker_id, worker.local_rank, now)

    def reserves(self, local_rank: int) -> bool:
        return self._awaited is not None and self._awaited.local_rank == local_rank

    def is_overdue(self, now: float, timeout_s: float) -> bool:
        return self._awaited is not None and now - self._awaited.since >= timeout_s

    def is_ahead_of(self, view: View | None) -> bool:
        """Return whether the view still contains the main worker whose successor is awaited."""
        return view is not None and self._awaited is not None and view.member(self._awaited.main) is not None

    def give_up(self) -> bool:
        """Note that this node won't start the successor; return whether it was to."""
        if self._awaited is None:
            return False
        self.no_successor_for = self._awaited.main
        self._awaited = None
        return True

    def follow(self, now: float, view: View, living: Mapping[str, Worker], dead: Mapping[str, Worker]) -> None:
        """Note whether a new view has this node start the successor; its workers are given by id."""
        successor = view.successor
        if successor is None and not self.is_ahead_of(view):
            self._awaited = None
        elif successor is not None and view.main != self.no_successor_for:
            # The successor takes this worker's local rank, so it starts here if that worker is a local one.
            replaced = living.get(successor.replaces) or dead.get(successor.replaces)
            if replaced is not None and (self._awaited is None or self._awaited.main != view.main):
                self._awaited = _Awaited(view.main, replaced.local_rank, now)
