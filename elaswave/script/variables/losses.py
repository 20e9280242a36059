"""The rule for a variable that can't be carried: a healthy job goes on, and one that has lost it saves and stops.

Whoever finds that a failure or a resume has cost a value adds its path to `Changes.lost`. All workers then stop at
their next meeting, so the job can save its last step. That checkpoint has the paths, too, so a resume from it is no way
around. `elasticity.may_lose` names the variables that the training doesn't need.

An unedited script that is still in its first steps falls back instead, and so begins again.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from elaswave.base.log import worker_log
from elaswave.errors import ConfigError, NotElastic, with_remedy
from elaswave.launch.worker.exit_report import this_worker
from elaswave.script.variables.changes import format_paths, within
from elaswave.script.variables.objects import readable

SETTING = "elasticity.may_lose"
ALL = "*"
ALLOWED = f"the job goes on without the true {{}}, as {SETTING} allows"


class Loss(NamedTuple):
    """A way in which variables have been lost; `reason` has a place for their names."""

    reason: str
    remedy: str


LOST = Loss("a failure or a resume has cost the true {}", "Resume from an earlier checkpoint")
LACKED = Loss("the checkpoint lacks the script's own variables ({})", "Resume from an earlier one")


def refuse(loss: Loss, paths: Iterable[str], may_lose: Collection[str]) -> None:
    """Raise ConfigError for those of the lost paths that `may_lose` doesn't allow; NotElastic in an unedited script."""
    names = _needed(paths, may_lose)
    if not names:
        return
    reason = loss.reason.format(format_paths(names))
    remedy = f"{loss.remedy}. If the training doesn't need it, add its name to {SETTING}"
    if this_worker.is_unedited:
        raise NotElastic(SETTING, tuple(may_lose), reason, remedy)
    raise ConfigError(SETTING, tuple(may_lose), with_remedy(reason, remedy))


def _needed(paths: Iterable[str], may_lose: Collection[str]) -> list[str]:
    return [] if ALL in may_lose else [name for name in map(readable, paths) if not within([name], may_lose)]


class Losses:
    """Stops all workers at the same meeting, once one of them has lost a value that the training needs.

    Args:
        lost: `Changes.lost`.
        may_lose: `elasticity.may_lose`.
    """

    def __init__(self, lost: set[str], may_lose: Collection[str]) -> None:
        self._lost = lost
        self._may_lose = may_lose

    def report(self) -> list[str]:
        """Return the paths that this worker has lost, and forget those that it may lose."""
        if not self._lost:
            return []
        needed = sorted(path for path in self._lost if _needed([path], self._may_lose))
        if allowed := self._lost.difference(needed):
            worker_log.warning(ALLOWED.format(format_paths(sorted(allowed))))
            self._lost -= allowed
        return needed

    def review(self, reports: Iterable[Sequence[str]]) -> None:
        """Refuse what any worker has lost, given the `report` of each. Whoever saves the step then knows of it."""
        if lost := sorted({*chain.from_iterable(reports)}):
            self._lost.update(lost)
            refuse(LOST, lost, self._may_lose)
