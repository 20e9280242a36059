"""Finds out which changed values that are too large for a message only one worker has; these are carried in files.

Most large values are batches, or the same on all workers, as an average of the weights is. They must cost nothing. So
the workers compare a value when it is first left out of a message, and then ever more seldom.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from torch.utils.data import Dataset

from elaswave.script.variables.capture.nodes import without_numbers
from elaswave.script.variables.changes import holders_of
from elaswave.script.variables.main_values import MainValues
from elaswave.script.variables.values import UNKNOWN, Values

REVIEWS = frozenset(16**power for power in range(8))  # the numbers of the reports of a path at which it is compared


class OfRank(Protocol):
    """The large values of a framework's rank."""

    def suspects(self) -> Sequence[str]: ...

    def is_carried(self, path: str) -> bool: ...

    def carry(self, paths: Sequence[str]) -> None: ...


class LargeValues:
    """Decides with the other workers which large values are carried.

    Args:
        read: returns all values of the script; it is needed only for `of_rank`.

    Attributes:
        of_rank: this rank's values, in a framework's script.
    """

    def __init__(self, of_main: MainValues, read: Callable[[], Values] | None = None) -> None:
        self.of_rank: OfRank | None = None
        self._of_main = of_main
        self._read = read
        self._reports = Counter[str](), Counter[str]()

    def report(self, *, has_ranks: bool = False) -> list[list[str]]:
        """Return this worker's paths that are due for a comparison: the main worker's, and its rank's; or nothing."""
        of_rank = self.of_rank.suspects() if has_ranks and self.of_rank else ()
        if not ((of_main := self._of_main.suspects()) or of_rank):
            return []
        due = [*map(_due_among, (of_main, of_rank), self._reports, strict=True)]
        return due if any(due) else []

    def review(self, reports: Sequence[Any], gather: Callable[[Any], list[Any]]) -> bool:
        """Compare what the workers have reported; return whether more is carried now. Collective, if any has reported.

        The workers must then report their values anew.
        """
        if not any(reports):
            return False
        of_main, of_ranks = (sorted({path for row in reports if row for path in row[kind]}) for kind in (0, 1))
        lacking, marks = zip(*gather([self._of_main.lacking(of_main), self._marks_of(of_ranks)]), strict=True)
        unique = sorted({path for paths in lacking for path in paths})
        self._of_main.carry(unique, among=of_main)
        differing = [path for path, *row in zip(of_ranks, *marks, strict=True) if len({*row}) > 1 or None in row]
        if differing and self.of_rank:
            self.of_rank.carry(differing)
        return bool(unique or differing)

    def _marks_of(self, paths: Sequence[str]) -> list[int | None]:
        """Return the digest of this rank's value at each path; None if that is known to be its own."""
        if not (paths and self._read and self.of_rank):
            return [UNKNOWN] * len(paths)
        present = self._read()
        return [None if self.of_rank.is_carried(path) else _digest_of(path, present) for path in paths]


def _due_among(paths: Iterable[str], reports: Counter[str]) -> list[str]:
    """Count a report of these paths, and return those that are due; the entries of a list count together."""
    kinds = {path: without_numbers(path) for path in paths}
    reports.update({*kinds.values()})
    return [path for path, kind in kinds.items() if reports[kind] in REVIEWS]


def _digest_of(path: str, present: Values) -> int:
    """Return the digest of a value; none for what a data set holds, which counts as its cache."""
    holders = filter(None, map(present.by_path.get, holders_of(path)))
    is_data = any(issubclass(type(holder.thing), Dataset) for holder in holders)
    return present.by_path[path].digest if path in present.by_path and not is_data else UNKNOWN
