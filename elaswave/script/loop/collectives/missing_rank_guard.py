"""Keeps a collective that lacks a rank from affecting the training, as through a scheduler or an early stop.

## Limits (replacements): Values that stand in for a missing rank's

In a collective outside of batches, another rank's value can stand in for a missing one if the script only logs the
result, or if the ranks have never differed there. Otherwise the job needs all its ranks, and saves and ends if it can't
have them.

The ranks are compared at calls 1, 2, 4 and so on, which synchronizes the GPU, and the survivors at every call. If the
ranks had not yet differed in a collective, as in the first epoch, the job shrinks until it comes there, and saves then.
Its weights are right, but a rank's sums lack batches, so the message names the last step from which a resume is exact.

A value also stands in if the job was started with fewer workers than its world size. A message names the collective and
the use.

A save of the best model counts as a use, too. A job also can't shrink while a collective needs the failed rank's part
of an evaluation.
"""

import sys
from collections.abc import Collection
from dataclasses import dataclass
from types import FrameType
from typing import TYPE_CHECKING, Any

from elaswave.base import omissions
from elaswave.base.plugins import framework_table
from elaswave.base.user_code import stack_from
from elaswave.core.member import Member
from elaswave.errors import NotElastic
from elaswave.script.loop.data import LoopData
from elaswave.script.loop.status import LoopStatus
from elaswave.script.replay.replay import Replay
from elaswave.script.uses.scopes import scope_of
from elaswave.script.uses.taint import IsMonitored, first_escape
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.ranks.ranks import Ranks

SITES_MAX = 1000
MAY_STEER = "the result of {call} may steer the training at {escape}"
TAKEN_AS_ALIKE = "{steers}. A rank has no worker, and gets the value of the others, as none was seen to differ there"
WEIGHTS_MAY_DIFFER = "{steers}, but lacks a rank. So the weights may differ from those of a run with all workers"
LACKS_RANK = "lacks a rank, and may steer the training at {escape}"
RESUME_WITH_ALL = (
    "resume with {size} workers. Sums that the script keeps for each rank may lack batches after step {step}; if the "
    "collective reads those, resume from no later step"
)


@dataclass(slots=True)
class CollectiveCallSite:
    """A place at which the script calls a collective outside of the work of a batch.

    Attributes:
        escape: where the script does more with the result than to log it; empty if it doesn't.
        visits: how often the script has come here with all ranks.
    """

    call: str
    escape: str
    visits: int = 0
    has_differed: bool = False

    def __str__(self) -> str:
        return MAY_STEER.format(call=self.call, escape=self.escape)


class MissingRankGuard:
    """Tracks which of the script's collectives may affect the training, and so must not lack a rank.

    Attributes:
        why_unshrinkable: why the training must not go on without a rank, as all workers have learned between two steps.
        finding: such a reason, as this worker has found it.
        is_monitored: returns whether the framework acts on a metric that the script has logged.
        monitors_metric_object: the framework acts on a metric that gathers its own states, as those of torchmetrics do.
    """

    def __init__(self, member: Member, replay: Replay, status: LoopStatus, data: LoopData, ranks: "Ranks") -> None:
        """Track which of the script's collectives may affect training, as through a scheduler or early stopping.

        Such a collective must not run without the value of a failed rank.
        """
        self._member = member
        self._replay = replay
        self._status = status
        self._data = data
        self._ranks = ranks
        self.why_unshrinkable = ""
        self.finding = ""
        self.is_monitored: IsMonitored = lambda _: True
        self.monitors_metric_object = False
        self._sites = dict[object, CollectiveCallSite]()  # by call stack
        self._last_complete_step = 0
        self._behind_training: CollectiveCallSite | None = (
            None  # a collective that lacked a rank when the training seemed over
        )

    def site_of(
        self, call: str, frame: FrameType | None, *, num_outputs: int, is_of_metric: bool
    ) -> CollectiveCallSite:
        """Return the record of the place at which a frame calls a collective, made at the first call from there.

        The script's source is then analysed for whether it does more than log the result; see `first_escape`.

        Args:
            num_outputs: how many of the call's first arguments it writes to.
            is_of_metric: a metric object makes the call.
        """
        is_monitored = is_of_metric and self.monitors_metric_object
        key = call, is_monitored, *((id(caller.f_code), caller.f_lasti) for caller in stack_from(frame))
        if key in self._sites:
            return self._sites[key]
        site = CollectiveCallSite(
            call, framework_table("MESSAGES")["monitor"] if is_monitored else "a line that can't be read"
        )
        if len(self._sites) >= SITES_MAX:
            return self._sites.setdefault(call, site)
        if frame is not None and not is_monitored:
            with omissions.tolerated(f"the result of {call} counts as steering the training"):
                site.escape = first_escape(frame, num_outputs=num_outputs, is_monitored=self.is_monitored)
        return self._sites.setdefault(key, site)

    def note_true_values(self, site: CollectiveCallSite, values: Collection[Any]) -> None:
        """Record whether the ranks give different values to a collective whose result may affect the training.

        They are compared only at the 1st, 2nd, 4th and so on visit, as that waits for a device.
        """
        site.visits += 1
        if site.escape and not site.has_differed and site.visits.bit_count() == 1 and not self._are_alike(values):
            site.has_differed = True
            self.finding = self.finding or str(site)

    def review_stand_in(self, site: CollectiveCallSite, frame: FrameType | None, present: Collection[Any]) -> str:
        """Check whether a collective's result may be computed without a failed rank, and return a warning or "".

        Raises NotElastic if the result may affect the training, as through early stopping, and the ranks' values may
        differ. `present` has the surviving ranks' values.
        """
        if not site.escape:
            return ""
        if not site.has_differed and (site.visits or len(present) > 1) and self._are_alike(present):
            return TAKEN_AS_ALIKE.format(steers=site)
        if not self._may_train_on(frame):
            self._behind_training = site
            return ""
        self.finding = self.finding or str(site)
        if self._ranks.lack_workers:
            raise self._refusal(site)
        return WEIGHTS_MAY_DIFFER.format(steers=site)

    def learn(self, findings: Collection[str]) -> None:
        """Agree on one of the workers' findings as the reason why the training needs all ranks."""
        self.why_unshrinkable = max(findings)  # the same choice on all workers, and empty only if all are
        self.finding = self.why_unshrinkable

    def begin_step(self) -> None:
        """Raise NotElastic if training goes on, still without a rank, after a collective that has lacked that rank.

        Such a result was tolerated only because no further step seemed to follow.
        """
        if not self._ranks.lack_workers:
            self._last_complete_step = self._member.step
        elif self._behind_training is not None:
            raise self._refusal(self._behind_training)

    def _refusal(self, site: CollectiveCallSite) -> NotElastic:
        remedy = RESUME_WITH_ALL.format(size=self._status.kind.world_size, step=self._last_complete_step)
        return NotElastic("a collective", site.call, LACKS_RANK.format(escape=site.escape), remedy)

    def _may_train_on(self, frame: FrameType | None) -> bool:
        """Return whether the script is within its training loop, or within a loop around that."""
        if self._status.is_in_step or frame is None:
            return True
        if self._status.kind.is_of_framework or not (self._ranks.size or self._ranks.sharded.size):
            return self._member.step < self._data.epochs.last_step and not self._status.is_left
        for caller in stack_from(frame):
            if (scope := scope_of(caller.f_code)) is not None and scope.loops_around(caller.f_lineno):
                return True
            if caller.f_code.co_name == "<module>":
                break
        return False

    def _are_alike(self, values: Collection[Any]) -> bool:
        with self._replay.unrecorded():
            return len({states.as_text(value, sys.maxsize) for value in values}) <= 1
