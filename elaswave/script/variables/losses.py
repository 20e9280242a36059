"""The rule for a variable that a failure or a resume would lose: it is refused when that is first seen.

All workers refuse it at the same place, so the job can save its last step. `elasticity.may_lose` names the variables
that the training doesn't need.

What a data set holds counts as its cache. An unedited script falls back instead. If that is too late, it gets a
warning and goes on, as torchrun would finish it.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from torch.utils.data import Dataset

from elaswave.base.log import warn_once, worker_log
from elaswave.errors import ConfigError, NotElastic, with_remedy
from elaswave.launch.worker.exit_report import this_worker
from elaswave.script.variables.changes import format_paths, holders_of, within
from elaswave.script.variables.objects import readable
from elaswave.script.variables.values import UNKNOWN, Values

SETTING = "elasticity.may_lose"
ALL = "*"


class Loss(NamedTuple):
    """A way to lose variables; `reason` has a place for their names. `has_happened`: a failure has cost them."""

    reason: str
    remedy: str
    has_happened: bool = False


OF_MAIN = Loss("only the main worker changes {}: too large to pass to the next one", "Change that on all workers")
OF_RANK = Loss(
    "each rank has its own {}: too large to copy for its replacement in every step",
    "Keep less than 256 KB there, or the same on all ranks",
)
IRREVERSIBLE = Loss(
    "a step that a failure repeats would change {} twice: too large to be set back", "Give that to job.keep"
)
LOST = Loss("a worker has gone on without the true {}", "Resume from an earlier checkpoint", has_happened=True)
LACKED = Loss("the checkpoint lacks the script's own variables ({})", "Resume from an earlier one")


def refuse(loss: Loss, paths: Iterable[str], may_lose: Collection[str]) -> None:
    """Raise ConfigError for those of the paths that `may_lose` doesn't allow.

    An unedited script falls back. If it can't any more, and no failure has come, it is only told: its end would be
    worse than torchrun.
    """
    names = _needed(paths, may_lose)
    if not names:
        return
    reason = loss.reason.format(format_paths(names))
    remedy = f"{loss.remedy}. If the training doesn't need it, add its name to {SETTING}"
    if not this_worker.is_unedited:
        raise ConfigError(SETTING, tuple(may_lose), with_remedy(reason, remedy))
    if this_worker.may_fall_back or loss.has_happened:
        raise NotElastic(SETTING, tuple(may_lose), reason, remedy)
    warn_once(worker_log, with_remedy(reason, remedy))


def _needed(paths: Iterable[str], may_lose: Collection[str]) -> list[str]:
    return [] if ALL in may_lose else [name for name in map(readable, paths) if not within([name], may_lose)]


class Suspects(NamedTuple):
    """The changed values that are too large for one worker to copy.

    Attributes:
        of_main: the main worker's paths, each with whether its value lasts beyond a step.
        of_rank: the paths of a rank's lasting values.
        irreversible: the paths that the snapshot of a step couldn't set back.
        lost: the paths that a failure or a resume has cost, whatever their size.
    """

    of_main: Mapping[str, bool]
    of_rank: Sequence[str] = ()
    irreversible: Sequence[str] = ()
    lost: Sequence[str] = ()


class LargeValues:
    """Finds out whether a failure would lose the values that are too large to copy, by comparing each one once.

    Args:
        read: returns all values of the script.
        may_lose: `elasticity.may_lose`.
        lost: `Changes.lost`, which is refused on all workers when they next meet.
    """

    def __init__(self, read: Callable[[], Values], may_lose: Collection[str], lost: Collection[str] = ()) -> None:
        self._lost = lost
        self._read = read
        self._may_lose = may_lose
        self._reviewed = set[str]()

    def report(self, suspects: Suspects) -> Suspects | None:
        """Return those of this worker's suspects that have not been reviewed; None if there are none."""
        of_main, of_rank, irreversible = ([*filter(self._is_new, paths)] for paths in suspects[:3])
        lost = _needed(self._lost, self._may_lose) if self._lost else ()
        if not (of_main or of_rank or irreversible or lost):
            return None
        return Suspects({path: suspects.of_main[path] for path in of_main}, of_rank, irreversible, lost)

    def _is_new(self, path: str) -> bool:
        return _without_numbers(path) not in self._reviewed

    def review(self, reports: Sequence[Any], gather: Callable[[Any], list[Any]]) -> None:
        """Refuse what a failure would lose, given each worker's `report`. Collective, if one of them has suspects."""
        if self._lost and len(reports) == 1:  # an only worker makes no report
            refuse(LOST, sorted(self._lost), self._may_lose)
        if not any(reports):
            return
        of_workers = [Suspects(*report) for report in reports if report]
        refuse(LOST, sorted({path for suspects in of_workers for path in suspects.lost}), self._may_lose)
        of_main = {path: is_lasting for suspects in of_workers for path, is_lasting in suspects.of_main.items()}
        of_ranks = sorted({path for suspects in of_workers for path in suspects.of_rank})
        irreversible = sorted({path for suspects in of_workers for path in suspects.irreversible})
        present = self._read()
        own_row = _changed_around(of_main, present), [_digest_of(path, present) for path in of_ranks]
        changed, digests = zip(*gather(own_row), strict=True)
        self._reviewed.update(map(_without_numbers, (*of_main, *of_ranks, *irreversible)))
        refuse(IRREVERSIBLE, irreversible, self._may_lose)
        if of_main:
            main = next(index for index, report in enumerate(reports) if report and Suspects(*report).of_main)
            by_others = {path for index, paths in enumerate(changed) if index != main for path in paths}
            refuse(OF_MAIN, [path for path in changed[main] if path not in by_others], self._may_lose)
        differing = [path for path, *of_path in zip(of_ranks, *digests, strict=True) if len({*of_path}) > 1]
        refuse(OF_RANK, differing, self._may_lose)


def _without_numbers(path: str) -> str:
    """Return a path without its digits, so that a growing list is not reviewed for each new entry."""
    return re.sub(r"\d+", "", path)


def _changed_around(suspects: Mapping[str, bool], present: Values) -> list[str]:
    """Return the changed paths that hold a suspect, and that would have an outdated value without the change.

    These are the lasting suspects, and the variables that were there before the loop, such as `best = None`.
    """
    changed = present.changed()
    holders = dict.fromkeys(holder for path in suspects if not _is_data(path, present) for holder in holders_of(path))
    return [path for path in holders if path in changed and (suspects.get(path) or present.was_at_baseline(path))]


def _digest_of(path: str, present: Values) -> int:
    return present.by_path[path].digest if path in present.by_path and not _is_data(path, present) else UNKNOWN


def _is_data(path: str, present: Values) -> bool:
    """Return whether a path leads through a data set."""
    holders = filter(None, map(present.by_path.get, holders_of(path)))
    return any(issubclass(type(holder.thing), Dataset) for holder in holders)
