"""Shared knowledge of costs and slow members: every few steps members exchange reports, so that all know the same.

Reports are part of a commit. If a member is lost during a commit, some members may have the reports and others not. So
a recovery compares what members know before it uses a plan made from it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from elaswave.config import Config
from elaswave.control.protocol.codec import from_json, to_json
from elaswave.core.carrier import gather_json
from elaswave.core.choice import Choice, Outlook, decide
from elaswave.core.cost_model import Agreed, Report, Rules, fold, slowdowns
from elaswave.core.member import Member
from elaswave.core.profile import Profile
from elaswave.core.views import Seen, merge
from elaswave.run.event_fields import Slow

ADMIT_S = 1.0  # assumed duration of admitting a spare, until one was measured
WORDS = 6  # number of integers in a member's `row`
StepTime = Callable[[Mapping[str, float]], float]  # slowdown factors by worker id -> duration of a step, in any unit


def row(job: Member, step: int) -> list[int]:
    return [job.client.spares, *job.replacements.row(step)]


class Speeds:
    """Measured costs of this worker, and those that all members agree on.

    `standby`: what all members have measured, and the spares on the node of each, from the commit of this step; None in
    most steps.
    """

    def __init__(self, config: Config) -> None:
        planner = config.planner
        self._config = config
        self._every = planner.measure_steps
        self._rules = Rules(slow=planner.slow_factor, cleared=planner.cleared_factor, steps=planner.slow_reports)
        self._profile: Profile | None = None
        self._agreed: Agreed | None = None
        self.standby: tuple[Seen, dict[str, int]] | None = None

    def know(self, profile: Profile) -> None:
        self._profile = profile
        self._agreed = Agreed(profile=profile)

    @property
    def agreed(self) -> Agreed:
        assert self._agreed is not None, "the first plan begins it"
        return self._agreed

    def due(self, step: int) -> bool:
        return self._every > 0 and step % self._every == 0

    def fold(self, job: Member, step: int, spares: Sequence[Sequence[int]], reports: Sequence[Report]) -> None:
        seen = merge([row[1:] for row in spares], job.config.training.steps)
        self.standby = seen, {one.worker_id: row[0] for one, row in zip(reports, spares, strict=True)}
        self._agreed = fold(self.agreed, step, reports, self._rules)

    def known(self) -> list[int]:
        """Version of this worker's knowledge, in a few integers."""
        return [self.agreed.step, int(self.agreed.token, 16) >> 1]

    def settle(self, job: Member, rows: Sequence[Sequence[int]]) -> bool:
        """Give all members the newest knowledge; true if any has learned something, so that their plan is invalid."""
        own = Speeds.known(self)  # without what a subclass adds
        if all(list(row) == own for row in rows):
            return False
        newest = max(range(len(rows)), key=lambda member: (rows[member][0], -member))
        world = job.world()
        known = gather_json(world, to_json(self.agreed) if world.rank == newest else None)
        assert self._profile is not None
        if list(rows[newest]) != own:
            self._agreed = replace(from_json(Agreed, known[newest]), profile=self._profile)
        return True

    def relieve(self, rank: int) -> None:
        """Remember that the slow worker of this rank was replaced; it is done only once."""
        self._agreed = replace(self.agreed, relieved=(*self.agreed.relieved, rank))

    def swap(self, job: Member, now: StepTime, best: StepTime) -> str | None:
        """The worker id of the slow member that a spare replaces now, if any; the same on every member.

        This fixes a slow process, but not a slow device, so each rank is replaced only once. A member that has just
        become slow gets less work at first, as that may soon be over. `now` and `best`: step times with the current and
        the best plan.
        """
        view = job.view
        seen, spares = self.standby or (None, {})
        if not job.config.planner.relieve or seen is None or seen.step_s is None or view is None:
            return None
        slow = slowdowns(self.agreed)
        known = self.agreed.considered
        tried = self.agreed.relieved
        waiting = [one for one in slow if one in known and spares.get(one) and view.rank_of(one) not in tried]
        if not waiting:
            return None
        worker_id = max(waiting, key=lambda worker: (slow[worker], worker))
        others = {worker: times for worker, times in slow.items() if worker != worker_id}
        unit_s = seen.step_s / now(slow)
        known_s = [seconds for seconds in (seen.admit_s, seen.shrink_s) if seconds is not None]
        outlook = Outlook(
            steps_left=seen.steps_left,
            arrival_s=0.0,
            step_full_s=best(others) * unit_s,
            step_now_s=min(now(slow), best(slow)) * unit_s,
            step_shrunk_s=float("inf"),
            shrink_s=0.0,
            admit_s=max(known_s, default=ADMIT_S),
        )
        choice, why = decide(outlook)
        if choice is not Choice.SWAP:
            return None
        if job.world().rank == 0:
            rank = view.rank_of(worker_id)
            times = slow[worker_id]
            assert rank is not None
            job.recorder.emit(
                Slow,
                step=job.step,
                epoch=job.entered_epoch,
                target_rank=rank,
                factor=times,
                slow=True,
                message=f"rank {rank} computes {times:.3g}x slower than its peers: a spare takes its place; {why}",
            )
        return worker_id
