"""Straggler detection: every few steps members exchange timings, so that all have the same cost model.

The reports travel with a commit. If a member fails during a commit, only some of the others may have them. So a
recovery compares the members' cost models before it uses a plan made from them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from elaswave.communicator.reports import gather_json
from elaswave.config import Config
from elaswave.control.protocol.codec import from_json, to_json, validator_of
from elaswave.core.choice import Choice, RecoveryEstimates, decide
from elaswave.core.cost_model import AgreedCosts, CostReport, SlownessRules, add_reports, slowdowns
from elaswave.core.member import Member
from elaswave.core.profile import Profile
from elaswave.core.replacements import MedianTimings, merge_timings
from elaswave.run.event_fields import Slow

ADMIT_S = 1.0  # assumed duration of admitting a spare, until one was measured
SPARES_WORDS = 6  # number of integers in a member's `spares_report`
StepTime = Callable[[Mapping[str, float]], float]  # slowdown factors by worker id -> duration of a step, in any unit
validator_of(AgreedCosts)


def spares_report(member: Member, step: int) -> list[int]:
    """Return this worker's input to the choice of replacing a straggler: its node's ready spares, and its timings."""
    return [member.client.ready_spares, *member.timings.row(step)]


class StragglerDetector:
    """Measured costs of this worker, and those that all members agree on.

    `standby`: the timings of all members and the spares on their nodes, from this step's commit; None in most steps.
    """

    def __init__(self, config: Config) -> None:
        """Set up straggler detection: how often workers exchange timings, and the thresholds for counting as slow."""
        planner = config.planner
        self._config = config
        self._every = planner.measure_steps
        self._rules = SlownessRules(
            slow=planner.slow_factor, cleared=planner.cleared_factor, steps=planner.slow_reports
        )
        self._agreed: AgreedCosts | None = None
        self.standby: tuple[MedianTimings, dict[str, int]] | None = None

    def set_profile(self, profile: Profile) -> None:
        self._agreed = AgreedCosts(profile=profile)

    @property
    def agreed(self) -> AgreedCosts:
        assert self._agreed is not None, "the first plan begins it"
        return self._agreed

    def due(self, step: int) -> bool:
        """Return whether the members exchange their timings with the commit of this step."""
        return self._every > 0 and step % self._every == 0

    def add_reports(
        self, member: Member, step: int, spares: Sequence[Sequence[int]], reports: Sequence[CostReport]
    ) -> None:
        """Merge all members' timings from a step's commit into the cost model; `spares` has each `spares_report`."""
        timings = merge_timings([own_timings for _, *own_timings in spares], member.config.training.steps)
        ready = {report.worker_id: num_ready for report, (num_ready, *_) in zip(reports, spares, strict=True)}
        self.standby = timings, ready
        self._agreed = add_reports(self.agreed, step, reports, self._rules)

    def version(self) -> list[int]:
        """Return the version of this worker's cost model, as a few integers."""
        return [self.agreed.step, int(self.agreed.token, 16) >> 1]  # 63 bits, to fit into an int64

    def share_newest(self, member: Member, rows: Sequence[Sequence[int]]) -> bool:
        """Give all members the newest cost model; true if that changes any, and so invalidates the plan.

        Collective; `rows` has each member's `version`.
        """
        own_version = StragglerDetector.version(self)  # without what a subclass adds
        if all(list(row) == own_version for row in rows):
            return False
        steps = [step for step, *_ in rows]
        newest = steps.index(max(steps))  # on a tie, the lowest rank
        world = member.world()
        gathered = gather_json(world, to_json(self.agreed) if world.rank == newest else None)
        if list(rows[newest]) != own_version:
            self._agreed = replace(from_json(AgreedCosts, gathered[newest]), profile=self.agreed.profile)
        return True

    def relieve(self, rank: int) -> None:
        """Record that the straggler of this rank was replaced; that is done only once."""
        self._agreed = replace(self.agreed, relieved=(*self.agreed.relieved, rank))

    def worker_to_swap(self, member: Member, now: StepTime, best: StepTime) -> str | None:
        """Return the id of the straggler that a spare should replace, or None; it is the same on every member.

        This fixes a slow process, but not a slow device, so each rank is replaced only once. A new straggler first gets
        less work, as it may soon recover. `now` and `best`: step times with the current and the best plan.
        """
        view = member.view
        timings, spares = self.standby or (None, {})
        if not member.config.planner.relieve or timings is None or timings.step_s is None or view is None:
            return None
        straggler_factors = slowdowns(self.agreed)
        relieved_ranks = self.agreed.relieved
        slow_for_long = straggler_factors.keys() & self.agreed.considered.keys()
        candidates = [
            worker for worker in slow_for_long if spares.get(worker) and view.rank_of(worker) not in relieved_ranks
        ]
        if not candidates:
            return None
        worker_id = max(candidates, key=lambda worker: (straggler_factors[worker], worker))
        other_slowdowns = {worker: factor for worker, factor in straggler_factors.items() if worker != worker_id}
        unit_s = timings.step_s / now(straggler_factors)  # converts the results of `now` and `best` to seconds
        known_s = [seconds for seconds in (timings.admit_s, timings.shrink_s) if seconds is not None]
        outlook = RecoveryEstimates(
            steps_left=timings.steps_left,
            arrival_s=0.0,
            step_full_s=best(other_slowdowns) * unit_s,
            step_now_s=min(now(straggler_factors), best(straggler_factors)) * unit_s,
            step_shrunk_s=float("inf"),
            shrink_s=0.0,
            admit_s=max(known_s, default=ADMIT_S),
        )
        choice, _ = decide(outlook)
        if choice is not Choice.SWAP:
            return None
        if member.world().rank == 0:
            rank = view.rank_of(worker_id)
            factor = straggler_factors[worker_id]
            assert rank is not None
            member.recorder.emit(
                Slow,
                step=member.step,
                epoch=member.entered_epoch,
                target_rank=rank,
                factor=factor,
                slow=True,
                message=f"rank {rank} computes {factor:.3g}x slower than its peers: a standby takes its place",
            )
        return worker_id
