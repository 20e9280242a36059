"""Divides a run into periods in which workers, plan and slowdowns stay the same, and measures the rate of each.

It needs only events that all engines and all releases write. Of a long run it gets the steps that were not compacted,
which include those around every change.

Periods of fewer than four steps decide the healthy rate only if there is no other. Steps in which a straggler wasn't
found yet don't decide it, and a straggler's period begins when it is found. The rate of the run combines the periods'
rates with the time of each period's first step. A pipeline with one target a sample shows samples/s, and other engines
show steps/s.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from enum import StrEnum
from itertools import groupby, zip_longest
from statistics import median

from elaswave.base.degrees import Degrees
from elaswave.base.formatting import numbered
from elaswave.base.grouping import grouped
from elaswave.config.layers import Planner
from elaswave.reports.history import History
from elaswave.reports.ranks import degrees_in
from elaswave.reports.slowdowns import Slowdown
from elaswave.reports.steps import Rate
from elaswave.run.event_fields import Commit, Recovered, Replanned, Slow
from elaswave.run.event_reading import as_integer
from elaswave.run.work_assignment import WorkAssignment, moved_layers

HEALTHY_STEPS_MIN = 4  # a shorter period gives the healthy rate only if no other can


class Change(StrEnum):
    START = "start"
    FAILURE = "failure"
    LEAVE = "leave"
    JOIN = "join"
    ROLLBACK = "rollback"
    STRAGGLER = "straggler"
    NORMAL_SPEED = "normal speed"
    FAULT = "fault"  # an injected one that slows the job down
    END_OF_FAULT = "end of fault"
    MOVED_LAYERS = "moved layers"
    NEW_PLAN = "new plan"


@dataclass(frozen=True, slots=True)
class Cause:
    kind: Change
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodClocks:
    min_mhz: int
    max_mhz: int
    gain: float | None  # modelled, in rate over nominal clocks: 0.05 for 5 %; None if the events don't tell
    simulated: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Period:
    """The steps between two changes. Rates are medians without the first step, which bears the cost of the change."""

    first_step: int
    last_step: int
    shares: tuple[WorkAssignment, ...]  # one for each worker, in order of rank
    slow_ranks: tuple[int, ...]  # that were found to be stragglers
    slowed_ranks: tuple[int, ...]  # by injected faults
    causes: tuple[Cause, ...]
    first_step_s: float | None  # from the commit before it; None for the first step of a run
    steps_per_s: float | None  # None if it has a single step
    tokens_per_s: float | None  # also None if the engine counts no tokens
    clocks: PeriodClocks | None

    @property
    def num_steps(self) -> int:
        return self.last_step - self.first_step + 1

    @property
    def rate(self) -> float | None:
        return self.tokens_per_s or self.steps_per_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Throughput:
    """Rates are per second, in tokens if the engine counts them and otherwise in steps."""

    periods: tuple[Period, ...]
    rate: float | None  # over all periods, with the time that the changes have cost
    healthy_rate: float | None  # with as many workers as at the start, no straggler, and no fault that slows it down
    degrees: Degrees

    def share_of_healthy(self, rate: float | None) -> float | None:
        return rate / self.healthy_rate if rate and self.healthy_rate else None


@dataclass(frozen=True, slots=True)
class _StepSetup:
    """The workers that compute a step, with their shares and the slowdowns of stragglers, both by worker id."""

    shares: Mapping[str, WorkAssignment]
    slowdowns: Mapping[str, float]
    injected: tuple[Slowdown, ...] = ()  # faults that slow the step down, whether or not that was found


def throughput_of(history: History, rates: Sequence[Rate]) -> Throughput:
    """Return a run's rate in each period between two changes, overall, and while healthy; `rates` are its steps'."""
    periods = tuple(_periods(history, {rate.step: rate for rate in rates}))
    healthy_rate = _healthy_rate(periods, rates, history.first_size, _detection_steps(history)) if periods else None
    degrees = degrees_in(history.config)
    return Throughput(periods=periods, rate=_overall_rate(periods), healthy_rate=healthy_rate, degrees=degrees)


def _periods(history: History, rates: Mapping[int, Rate]) -> Iterator[Period]:
    """Yield the stretches of steps with the same workers, plan and stragglers, each with its rate and its causes."""
    commits = grouped((commit.step, commit) for commit in history.commits)
    tracker = _SetupTracker(history)
    repeated_from = {event.to + 1 for event in history.went_back}
    is_simulated = any(clock.simulated for clock in history.clocks)
    before = None
    for setup, group in groupby(sorted(commits), key=lambda step: tracker.advance(commits[step])):
        steps = list(group)
        step_rates = [rates[step] for step in steps[1:] if step in rates]
        steady_commits = [commits[step] for step in steps[1:] or steps]
        yield Period(
            first_step=steps[0],
            last_step=steps[-1],
            shares=_with_micro_batch_counts(setup.shares, steady_commits),
            slow_ranks=tuple(sorted(setup.shares[worker_id].rank for worker_id in setup.slowdowns)),
            slowed_ranks=tuple(sorted({slowdown.rank for slowdown in setup.injected})),
            causes=_causes(
                before, setup, history.dead_workers, tracker.slowdowns.keys(), is_rollback=steps[0] in repeated_from
            ),
            first_step_s=rates[steps[0]].seconds if steps[0] in rates else None,
            steps_per_s=median(1 / rate.seconds for rate in step_rates) if step_rates else None,
            tokens_per_s=median([rate.tokens_per_s for rate in step_rates] or [0.0]) or None,
            clocks=_clocks(steady_commits, is_simulated=is_simulated),
        )
        before = setup


def _in_force_from(event: Recovered | Slow | Replanned) -> tuple[int, int]:
    """Return the membership epoch and the first step from which a recovery, a straggler or a new plan applies.

    A new plan names its first step itself; the other events name the last step before the change.
    """
    return event.epoch, event.step + (not isinstance(event, Replanned))


class _SetupTracker:
    """Follows the events that change a setup, step by step."""

    def __init__(self, history: History) -> None:
        """Queue the events that change the workers' layers, micro-batches or slowdowns, in order of effect."""
        events = (*history.recovered, *history.slow, *history.replanned)
        self._pending = deque(sorted(events, key=lambda event: (_in_force_from(event), event.t)))
        self._members = {view.epoch: {rank: worker for rank, worker, _ in view.members} for view in history.views}
        self._injected = history.slowdowns
        self._shares: dict[str, WorkAssignment] = {}
        self.slowdowns: dict[str, float] = {}  # also of workers that have gone
        # A worker that joins later is a member while it still replays, so it counts only from its first commit. Workers
        # whose events are not in this folder count at once.
        initial_workers = history.views[0].worker_ids() if history.views else frozenset[str]()
        self._catching_up = set(history.writers - initial_workers)

    def advance(self, commits: Sequence[Commit]) -> _StepSetup:
        """Go on to the step with these commits, and return its workers, the work of each, and the stragglers."""
        epoch = max(commit.voted for commit in commits)  # the view in which the workers have voted on the step
        while self._pending and _in_force_from(self._pending[0]) <= (epoch, commits[0].step):
            self._apply(self._pending.popleft())
        self._catching_up.difference_update(commit.worker_id for commit in commits)
        members = self._members.get(epoch) or {commit.rank: commit.worker_id for commit in commits}
        shares = {
            worker_id: self._shares.get(worker_id) or WorkAssignment(rank)
            for rank, worker_id in sorted(members.items())
            if worker_id not in self._catching_up
        }
        slowdowns = {worker: self.slowdowns[worker] for worker in shares if worker in self.slowdowns}
        return _StepSetup(shares, slowdowns, self._injected.get(commits[0].step, ()))

    def _apply(self, event: Recovered | Slow | Replanned) -> None:
        """Update the workers' layers and micro-batches, or their slowdowns, after a recovery, new plan or straggler."""
        members = self._members.get(event.epoch, {})
        if isinstance(event, Recovered):
            self._shares[event.worker_id] = WorkAssignment(
                event.rank, event.stage, tuple(event.layers), event.micro_batches
            )
        elif isinstance(event, Replanned):
            self._shares |= {members[share.rank]: share for share in event.shares if share.rank in members}
        elif event.target_rank in members:
            self._apply_slow(event, members)

    def _apply_slow(self, event: Slow, members: Mapping[int, str]) -> None:
        """Note that a worker has become a straggler or is none any more, and any change of its micro-batches.

        `members` maps the ranks of the event's view to worker ids.
        """
        target = members[event.target_rank]
        if event.slow and event.factor > 1:
            self.slowdowns[target] = event.factor
        else:
            self.slowdowns.pop(target, None)
        # its count before and after the event
        if event.micro_batches and event.micro_batches[0] != event.micro_batches[-1]:
            # runs of earlier releases have no `replanned` that would tell the others' new shares
            for worker_id in self._shares.keys() & members.values():
                count = event.micro_batches[-1] if worker_id == target else None
                self._shares[worker_id] = self._shares[worker_id]._replace(micro_batches=count)


def _with_micro_batch_counts(
    shares: Mapping[str, WorkAssignment], steps: Sequence[Sequence[Commit]]
) -> tuple[WorkAssignment, ...]:
    """Return each worker's assigned work in a period, with its number of micro-batches filled in if no plan gives it.

    That number is counted in the commits of the step that has the most micro-batches.
    """
    fullest = max(steps, key=lambda commits: sum(len(commit.micro_batches) for commit in commits))
    counts = {commit.worker_id: len(commit.micro_batches) for commit in fullest}
    completed = []
    for worker_id, share in shares.items():
        count = counts.get(worker_id)
        is_count_known = count or share.stage is None  # only the last stage of a pipeline has losses
        is_filled = share.micro_batches is None and is_count_known
        completed.append(share._replace(micro_batches=count) if is_filled else share)
    return tuple(completed)


def _causes(
    before: _StepSetup | None, after: _StepSetup, dead: Set[str], slow: Set[str], *, is_rollback: bool
) -> tuple[Cause, ...]:
    """Return why a new row of the throughput table begins: how the workers or the plan have changed since the last.

    `dead` has the ids of the workers that have failed, and `slow` those of the stragglers.
    """
    if is_rollback:
        return Cause(Change.ROLLBACK, "repeated after a rollback"), *_fault_causes((), after.injected)
    if before is None:
        return Cause(Change.START, "start"), *_fault_causes((), after.injected)
    gone = before.shares.keys() - after.shares.keys()
    slowed = {worker for worker, _ in after.slowdowns.items() - before.slowdowns.items()}
    factor = max((after.slowdowns[worker] for worker in slowed), default=1.0)
    idle = {worker for worker, share in after.shares.items() if share.stage is None}
    changes = (
        (Change.FAILURE, gone & dead, "died"),
        (Change.LEAVE, gone - dead - slow, "left"),
        (Change.STRAGGLER, (gone - dead) & slow, "left for being slow"),
        (Change.JOIN, after.shares.keys() - before.shares.keys(), "joined"),
        (Change.NEW_PLAN, {worker for worker, share in before.shares.items() if share.layers} & idle, "became idle"),
        (Change.STRAGGLER, slowed, f"found {'up to ' * (len(slowed) > 1)}{factor:.3g}x slower"),
        (Change.NORMAL_SPEED, before.slowdowns.keys() - after.slowdowns.keys() - gone, "back to normal speed"),
    )
    shares = {**before.shares, **after.shares}
    causes = [
        Cause(kind, f"{numbered('rank', sorted(shares[worker].rank for worker in workers))} {verb}")
        for kind, workers, verb in changes
        if workers
    ]
    gone_ranks = {shares[worker].rank for worker in gone}  # of these it goes without saying that a fault has ended
    earlier = [
        slowdown for slowdown in before.injected if slowdown.rank not in gone_ranks or slowdown in after.injected
    ]
    causes += _fault_causes(earlier, after.injected)
    if moved := moved_layers([*before.shares.values()], [*after.shares.values()]):
        causes.append(Cause(Change.MOVED_LAYERS, f"{numbered('layer', moved)} moved"))
    return tuple(causes) or (Cause(Change.NEW_PLAN, "new plan"),)


def _fault_causes(before: Sequence[Slowdown], after: Sequence[Slowdown]) -> Iterator[Cause]:
    """Yield the injected slowdowns that have ended between two periods, and then those that have begun."""
    changes = (
        (Change.END_OF_FAULT, "no longer ", set(before) - set(after)),
        (Change.FAULT, "", set(after) - set(before)),
    )
    for kind, prefix, slowdowns in changes:
        for text in sorted({slowdown.text for slowdown in slowdowns}):
            ranks = sorted(slowdown.rank for slowdown in slowdowns if slowdown.text == text)
            yield Cause(kind, f"{numbered('rank', ranks)} {prefix}{text}")


def _clocks(steps: Sequence[Sequence[Commit]], *, is_simulated: bool) -> PeriodClocks | None:
    """Return the range of device clocks in a period's steps, and the gain in rate over nominal clocks.

    The result is None if no clock was set.
    """
    commits = [commit for commits in steps for commit in commits]
    # each worker's last clock counts, as those of the plan before may last for a step or two
    clocks = {commit.worker_id: commit.mhz for commit in commits if commit.mhz is not None}.values()
    if not clocks:
        return None
    times = [(commit.step_nominal_s, commit.step_s) for commit in commits if commit.step_nominal_s and commit.step_s]
    actual_s = sum(step_s for _, step_s in times)
    gain = sum(nominal_s for nominal_s, _ in times) / actual_s - 1 if actual_s else None
    return PeriodClocks(min_mhz=min(clocks), max_mhz=max(clocks), gain=gain, simulated=is_simulated)


def _detection_steps(history: History) -> int:
    """Return for how many steps a straggler slows the job down before it is found.

    It must be slow in several reports in a row, and may have slowed down just after a report.
    """
    every = as_integer(history.setting("planner", "measure_steps")) or Planner().measure_steps
    reports = as_integer(history.setting("planner", "slow_reports")) or Planner().slow_reports
    return every * (reports + 1)


def _healthy_rate(
    periods: Sequence[Period], rates: Sequence[Rate], first_size: int, detection_steps: int
) -> float | None:
    """Return the rate with as many workers as at the start and nothing slowed down, or None if no step shows it.

    It is the baseline for the other periods. `first_size` is the number of workers before any failure.
    A straggler may slow the job for `detection_steps` before it is found.
    """
    size = max(first_size, len(periods[0].shares))

    def is_healthy_setup(period: Period) -> bool:
        return len(period.shares) == size and not (period.slow_ranks or period.slowed_ranks)

    healthy = []
    for period, following in zip_longest(periods, periods[1:]):
        hides_straggler = following and any(cause.kind is Change.STRAGGLER for cause in following.causes)
        is_median_spoiled = hides_straggler and period.num_steps <= 2 * detection_steps
        if period.rate and is_healthy_setup(period) and not is_median_spoiled:
            healthy.append(period)
    if healthy:
        return next((period for period in healthy if period.num_steps >= HEALTHY_STEPS_MIN), healthy[0]).rate
    before_straggler = [rate.per_s for rate in rates if rate.step <= periods[0].last_step - detection_steps]
    return median(before_straggler) if before_straggler and is_healthy_setup(periods[0]) else None


def _overall_rate(periods: Sequence[Period]) -> float | None:
    """Return the rate over all periods, with the time that the changes have cost.

    The first step of each period counts as long as it took, and the others count at the period's rate.
    """
    measured_periods = [
        (period.num_steps - 1, period.steps_per_s, period.rate or 0.0) for period in periods if period.steps_per_s
    ]
    if not measured_periods:
        return None
    first_steps_s = [period.first_step_s for period in periods if period.first_step_s]
    num_steps = sum(steps for steps, _, _ in measured_periods)
    seconds = sum(steps / steps_per_s for steps, steps_per_s, _ in measured_periods)
    work_per_step = sum(steps * rate / steps_per_s for steps, steps_per_s, rate in measured_periods) / num_steps
    return work_per_step * (num_steps + len(first_steps_s)) / (seconds + sum(first_steps_s))
