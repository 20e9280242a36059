"""Tells the user and the run's events when steps follow a new plan."""

from collections.abc import Sequence

from elaswave.base.ranges import ranges_of
from elaswave.core.member import Member
from elaswave.engines.pipeline.planner.plan import EMPTY_PLAN, Plan
from elaswave.run.event_fields import Replanned
from elaswave.run.events import Severity
from elaswave.run.telling import tell
from elaswave.run.work_assignment import WorkAssignment, new_plan_line

REPEAT_STEPS = 1000


class PlanAnnouncer:
    """Announces a plan after its first step: that delays no recovery, and skips plans that a failure overtakes."""

    def __init__(self) -> None:
        self._plan = EMPTY_PLAN
        self._ranks: Sequence[int] = ()
        self._has_changed_in_view = False  # the plan has changed while the workers stayed the same

    def note_step(self, member: Member, step: int, plan: Plan) -> None:
        """Announce the plan if this is its first step; repeat the event of a plan that changed within its view."""
        if plan is not self._plan:
            self._announce(member, step, plan)
        elif self._has_changed_in_view and step % REPEAT_STEPS == 0 and member.index == 0:
            # `elaswave top` reads only a long run's end and its changes of members, and would miss this plan.
            member.recorder.emit(
                Replanned, step=step, epoch=plan.epoch, shares=shares_of(plan, self._ranks), severity=None
            )

    def _announce(self, member: Member, step: int, plan: Plan) -> None:
        """Remember a new plan, and tell the user and the run's events if the workers' shares have changed.

        Only the first worker that was also in the old plan tells.
        """
        old_plan = self._plan
        old_ranks = self._ranks
        self._plan = plan
        self._ranks = member.entered_view.ranks()
        self._has_changed_in_view = plan.epoch == old_plan.epoch
        old_workers = set(old_plan.worker_ids)  # a newcomer doesn't know what has changed
        announcer = next((worker_id for worker_id in plan.worker_ids if worker_id in old_workers), None)
        if announcer != member.client.worker_id:
            return
        before = shares_of(old_plan, old_ranks)
        after = shares_of(plan, self._ranks)
        if after != before:
            message = new_plan_line(step, before, after, plan.degrees)
            tell(
                member.recorder,
                Replanned,
                step=step,
                epoch=plan.epoch,
                shares=after,
                message=message,
                severity=Severity.INFO,
            )


def shares_of(plan: Plan, ranks: Sequence[int]) -> list[WorkAssignment]:
    """Return each rank's stage, layers and number of micro-batches in a plan, for messages and events."""
    stage_of = plan.stage_of()
    micro_batches = plan.micro_batches
    return [
        WorkAssignment(rank, stage_of.get(index), tuple(ranges_of(plan.layers[index])), len(micro_batches[index]))
        for index, rank in enumerate(ranks)
    ]
