"""Keeps a job from making up the value of a missing rank in a collective outside of batches.

Until the script's first such collective, a job may shrink. Its weights are then right, but each rank's own sums lack
batches. So that call is also refused when all ranks are back, or after a resume.
"""

from collections.abc import Collection

from elaswave.core.member import Member
from elaswave.errors import NotElastic

STAND_INS = "set elasticity.rank_stand_ins=true to accept inexact results"
NEEDS_ALL = f"{{call}} needs every rank (to go on without one, {STAND_INS})"
SUMS_LACK = "may read a rank's own sums, which lack batches after step {step}, as not each rank had one worker"


def lacks_rank(call: str, size: int) -> NotElastic:
    return NotElastic("a collective", call, "lacks a rank", f"run it with {size} workers, or {STAND_INS}")


def lacks_batches(call: str, last_complete_step: int) -> NotElastic:
    remedy = f"go on with all workers from no later step, or {STAND_INS}"
    return NotElastic("a collective", call, SUMS_LACK.format(step=last_complete_step), remedy)


class MissingRankGuard:
    """Tracks whether the script does something that needs every rank, so that the job must not shrink.

    Attributes:
        why_unshrinkable: why the training must not go on without a rank, as all workers have learned between two steps.
        finding: such a reason, as this worker has found it.
        last_complete_step: the last step before workers have first shared the ranks' batches; None until then.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self.why_unshrinkable = ""
        self.finding = ""
        self.last_complete_step: int | None = None

    def note_collective(self, call: str) -> None:
        """Note that the script calls a collective outside of batches, which it may call again."""
        self.finding = self.finding or NEEDS_ALL.format(call=call)

    def learn(self, findings: Collection[str]) -> None:
        """Agree on one of the workers' findings as the reason why the training needs all ranks."""
        self.why_unshrinkable = max(findings)  # the same choice on all workers, and empty only if all are
        self.finding = self.why_unshrinkable

    def note_shared_batches(self) -> None:
        """Note that the next or present step has more or fewer workers than ranks."""
        if self.last_complete_step is None:
            self.last_complete_step = self._member.step
