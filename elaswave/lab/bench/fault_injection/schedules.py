"""Random schedules of kills, hangs, leaves and joins that a job must survive: a pure function of a seed.

Now and then workers are held at a point until the job has seen all that happens outside them, so that the members are
known when the next fault is injected.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.faults import kinds
from elaswave.faults.fault import MISSING_POINTS, Fault
from elaswave.run.events import Phase, StepPart

HOLD_AT = StepPart.BACKWARD
"""The part of a step at which workers are held. Every member passes it in every step, then reads its messages, and only
then tells whether it has seen a new view, and whether it leaves."""
PARTS = tuple(StepPart)
PHASES = tuple(Phase)
SUBSTITUTES: dict[str, StepPart | Phase] = {
    StepPart.VOTE: StepPart.REDUCE,
    StepPart.STEP: StepPart.SNAPSHOT,
    StepPart.GATHER: StepPart.COMMIT,
    Phase.MIGRATE: Phase.RESTORE,
    Phase.RESUME: Phase.RESTORE,
}
GUESTS_MAX = 2
EXTRA_MAX = 2  # workers that may come in addition to those that the job began with
STOP_SHARE = 0.22
NTH_MAX = 4  # of its micro-batches, the last in which a victim fails
PAIR_SHARE = 0.55
ARRIVAL_SHARE = 0.35
LEAVE_SHARE = 0.12
JOIN_SHARE = 0.12
START_SHARE = 0.25
GATHER_SHARE = {False: 0.75, True: 0.25}
"""The probability that a schedule waits for arriving workers, by whether a recovery is at hand that can be
disturbed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """A scheduled start of workers, once the step before `step` is committed.

    With `after_loss` they start instead as soon as a fault of this step has ended a worker, or this step is committed.
    """

    step: int
    after_loss: bool = False
    ranks: tuple[int, ...] = ()
    newcomers: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    """A scheduled leave of a worker's node, as on SIGTERM, once the step before `step` is committed.

    The node has no other worker.
    """

    step: int
    rank: int


@dataclass(slots=True, kw_only=True)
class FaultSchedule:
    """The faults, starts and leaves of one run.

    The last `guests` workers have a node of their own each, and the first node has `standbys` standbys.
    """

    workers: int
    guests: int
    steps: int
    standbys: int = 0
    degrees: Degrees = NO_GROUPS
    faults: list[Fault] = field(default_factory=list)
    starts: list[Start] = field(default_factory=list)
    leaves: list[Leave] = field(default_factory=list)

    def fit_engine(self, model_name: str) -> None:
        """Move each fault at a point that this model's engine never reaches to a nearby point; see `MISSING_POINTS`."""
        substitutes = {point: str(SUBSTITUTES[point]) for point in MISSING_POINTS.get(model_name, ())}
        self.faults = [
            fault.model_copy(update={"phase": substitutes.get(str(fault.phase), fault.phase)}) for fault in self.faults
        ]


def random_faults(
    seed: int,
    workers: int,
    steps: int,
    *,
    faults: int,
    copies: int = 2,
    standbys: int = 0,
    degrees: Degrees = NO_GROUPS,
) -> FaultSchedule:
    """Draw a schedule with up to `faults` kills and hangs, and with leaves and joins, that a job can survive.

    Consecutive seeds go through all points of steps and recoveries. Between two commits no more members fail than
    `copies`, the snapshots of each shard, make up for, and one member, or one complete group, always survives. Needs
    at least 2 workers and 4 steps.
    """
    guests = 0 if standbys else min(GUESTS_MAX, workers - 2)  # a standby replaces only workers of its own node
    schedule = FaultSchedule(workers=workers, guests=guests, steps=steps, standbys=standbys, degrees=degrees)
    writer = _ScheduleWriter(random.Random(f"{seed} {workers} {steps}"), seed, schedule, faults, copies)
    for step in range(1, steps + 1):
        writer.step = step
        writer.draw_step()
    return schedule


class _ScheduleWriter:
    """Fills a schedule step by step, and tracks which ranks will be members so that the job can survive it."""

    def __init__(self, rng: random.Random, seed: int, schedule: FaultSchedule, max_faults: int, copies: int) -> None:
        """Prepare to fill the empty `schedule` with up to `max_faults`, for a job with `copies` snapshots per shard."""
        workers = schedule.workers
        self.rng = rng
        self.seed = seed
        self.max_faults = max_faults
        self.copies = copies
        self.schedule = schedule
        self.step = 0
        self.num_faults = 0
        self.leaving_until = 0  # the last step in which a planned leave may still be under way
        self.members = set(range(workers))
        self.num_with_state = workers  # members that have the state which the step begins from
        self.guest_ranks = set(range(workers - self.schedule.guests, workers))  # ranks with a node of their own
        self.missing = set[int]()  # failed ranks for which no replacement has been started
        self.arriving = set[int]()  # ranks whose new worker has been started, but may not have joined yet
        self.recovering = False  # this step begins with a recovery from a join or a leave
        self.arrival_may_fail = False  # a new worker may be hit on arrival, which delays its rank by a step
        self.replaces_promptly = self.rng.random() < 0.6 or schedule.standbys > 0

    @property
    def failures_allowed(self) -> int:
        """The number of members that may fail in this step.

        Snapshots cover `copies` failures, one member with the state must survive, and a leave counts as one.
        """
        covered = min(self.copies, self.num_with_state - 1) - (self.step <= self.leaving_until)
        return max(0, min(covered, len(self.expendable)))

    @property
    def expendable(self) -> set[int]:
        """The members that may fail or leave in this step: all but one complete group, which changes with the step."""
        degrees = self.schedule.degrees
        if degrees.group_size == 1:
            return self.members
        groups = [degrees.ranks_of(group) for group in sorted({*map(degrees.group_of, self.members)})]
        complete = [ranks for ranks in groups if self.members.issuperset(ranks)]
        return self.members.difference(complete[self.step % len(complete)])

    @property
    def is_near_end(self) -> bool:
        """Whether a worker that joins now may get no step to compute."""
        return self.step > self.schedule.steps - 2

    def draw_step(self) -> None:
        """Draw what happens in the current step, if anything: faults, a leave, a join, replacements or a hold."""
        recovering = self.recovering
        self.recovering = False
        num_members = len(self.members)
        draw = self.rng.random()
        may_leave = self.guest_ranks & self.expendable and num_members > 2 and self.step > self.leaving_until
        # No join while a rank awaits its replacement, as the newcomer could take that rank.
        may_join = not (self.missing or self.arriving) and num_members < self.schedule.workers + EXTRA_MAX
        if self.step == 1:
            if draw < START_SHARE and self.max_faults:
                self._add_failure(recovering=True)
            elif self.schedule.standbys:
                self._add_pause()  # until they are ready
        elif (
            self.arriving
            and not self.is_near_end
            and (not self.failures_allowed or self.rng.random() < GATHER_SHARE[recovering])
        ):
            self._wait_for_arrivals()
        elif not self.is_near_end and self._should_start_replacements():
            ranks = self.rng.sample(sorted(self.missing), self.rng.randint(1, len(self.missing)))
            self._add_replacements(ranks, after_loss=False)
            self._wait_for_arrivals()
            self.recovering = True
        elif not self.is_near_end and draw < LEAVE_SHARE and may_leave:
            self._add_leave()
        elif not self.is_near_end and draw < LEAVE_SHARE + JOIN_SHARE and may_join:
            self._add_join()
        elif self.failures_allowed and self.num_faults < self.max_faults:
            self._add_failure(recovering)
        self.num_with_state = min(num_members, len(self.members))

    def _should_start_replacements(self) -> bool:
        """Draw whether replacements for failed ranks start in this step. They do if one member or group is left."""
        return bool(self.missing) and (
            len(self.members) == self.schedule.degrees.group_size
            or self.rng.random() < (0.5 if self.replaces_promptly else 0.15)
        )

    def _wait_for_arrivals(self) -> None:
        """Schedule a pause of the members until all started workers have joined, and count those as members.

        If one of them may be hit by a fault on arrival, they count only after the next such pause.
        """
        self._add_pause()
        if not self.arrival_may_fail:
            self.members |= self.arriving
            self.arriving = set()
        self.arrival_may_fail = False

    def _add_pause(self) -> None:
        """Schedule a pause of all members in this step, until the `ScheduleRunner` has done its starts and leaves."""
        ranks = tuple(sorted(self.members))
        self.schedule.faults.append(kinds.Hold(ranks=ranks, step=self.step, until=self.step, phase=str(HOLD_AT)))

    def _add_replacements(self, ranks: Sequence[int], *, after_loss: bool) -> None:
        """Schedule replacements for these failed ranks: before this step, or with `after_loss` after its fault."""
        self.schedule.starts.append(Start(step=self.step, ranks=tuple(sorted(ranks)), after_loss=after_loss))
        self.missing -= set(ranks)
        self.arriving |= set(ranks)

    def _add_join(self) -> None:
        """Schedule the join of one more worker on a node of its own, for which the members wait."""
        self.schedule.starts.append(Start(step=self.step, newcomers=1))
        rank = min(set(range(len(self.members) + 1)) - self.members)
        self.arriving.add(rank)
        self.guest_ranks.add(rank)
        self._wait_for_arrivals()
        self.recovering = True

    def _add_leave(self) -> None:
        """Schedule the planned leave of a random member that has a node of its own."""
        rank = self.rng.choice(sorted(self.guest_ranks & self.expendable))
        self.schedule.leaves.append(Leave(step=self.step, rank=rank))
        self.members.remove(rank)
        self.guest_ranks.remove(rank)
        self._add_pause()
        self.leaving_until = self.step + 2
        self.recovering = True

    def _add_failure(self, recovering: bool) -> None:
        """Schedule a kill or hang of one or two members, and perhaps their replacements and a fault of one of those.

        `recovering` says that this step begins with a recovery, in whose phases the fault may be injected.
        """
        point = self._next_recovery_phase() if recovering and self.rng.random() < 0.6 else self._next_step_part()
        has_two_victims = (
            self.failures_allowed > 1 and self.num_faults + 1 < self.max_faults and self.rng.random() < PAIR_SHARE
        )
        # A failure between two steps may coincide with those of the step before, so it gets only one victim.
        has_two_victims = has_two_victims and point is not StepPart.SNAPSHOT
        victims = self.rng.sample(sorted(self.expendable), 2 if has_two_victims else 1)
        self._add_fault(victims[0], point)
        if has_two_victims:
            draw = self.rng.random()
            # The second victim fails in the recovery from the first (55 %), at the same point (20 %), or elsewhere.
            second_point = (
                self._next_recovery_phase() if draw < 0.55 else point if draw < 0.75 else self._next_step_part()
            )
            self._add_fault(victims[1], second_point)
        self.members -= set(victims)
        self.missing |= set(victims)
        if self.is_near_end or not (self.replaces_promptly or self.rng.random() < 0.4):
            return
        ranks = victims if self.rng.random() < 0.8 else victims[:1]
        self._add_replacements(ranks, after_loss=True)
        if self.num_faults < self.max_faults and self.rng.random() < ARRIVAL_SHARE:
            self._add_fault(self.rng.choice(ranks), self._next_recovery_phase(), newcomer=True)
            self.arrival_may_fail = True

    def _add_fault(self, rank: int, point: StepPart | Phase, *, newcomer: bool = False) -> None:
        """Schedule a kill or a hang of `rank` at this point. With `newcomer` it hits the rank's replacement instead."""
        kind = kinds.Stop if self.rng.random() < STOP_SHARE else kinds.Kill
        nth = self.rng.randint(1, NTH_MAX) if point in (StepPart.FORWARD, StepPart.BACKWARD) else 1
        until = None if newcomer else self.step
        fault = kind(ranks=(rank,), step=self.step, until=until, phase=str(point), nth=nth, newcomer=newcomer)
        self.schedule.faults.append(fault)
        self.num_faults += 1

    def _next_step_part(self) -> StepPart:
        """Return the part of a step for the next fault, rotating with the seed and the faults so far to cover all."""
        return PARTS[(3 * self.seed + self.num_faults) % len(PARTS)]

    def _next_recovery_phase(self) -> Phase:
        """Return the recovery phase for the next fault, rotating with the seed and the faults so far to cover all."""
        return PHASES[(2 * self.seed + self.num_faults) % len(PHASES)]
