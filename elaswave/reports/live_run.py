"""The state of a live run, with its recoveries measured as they complete."""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from elaswave.reports.history import build_history
from elaswave.reports.mttr import MeasuredRecovery, recoveries
from elaswave.reports.state import RunState
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import PHASES, Kind

RECOVERIES_MAX = 200
CHANGES_MAX = 4_000  # limits of kept events: commits, and all others that matter
COMMITS_MAX = 1_000
CHANGES_PER_MEMBER = 40
COMMITS_PER_MEMBER = 20
MEMBERS_MIN = 8
"""A recovery is measured from this many of the newest events per member, counting at least `MEMBERS_MIN` members."""
WAIT_STEPS_MAX = 3  # a recovery is measured after this many steps, even if some survivor has not committed one
# A tuple and not a set, as a damaged event's kind may be unhashable.
_IRRELEVANT_KINDS = (
    Kind.STEP_COMMITTED,
    Kind.BALLOT,
    Kind.COSTS,
    Kind.METRICS,
    Kind.CLOCKS,
    Kind.CHECKPOINT,
    Kind.REPLANNED,
    Kind.HELD_OUT,
)


@dataclass(slots=True, kw_only=True)
class LiveRun(RunState):
    """The state of a live run, with its recoveries: each is measured once, from the newest events."""

    recoveries: deque[MeasuredRecovery] = field(default_factory=lambda: deque(maxlen=RECOVERIES_MAX))  # the newest
    mttrs_s: list[float] = field(default_factory=list)  # of all recoveries
    awaited_survivors: dict[int, set[str]] = field(
        default_factory=dict
    )  # by epoch: survivors that have not committed since
    _changes: deque[RawEvent] = field(default_factory=lambda: deque(maxlen=CHANGES_MAX))
    _commits: deque[RawEvent] = field(default_factory=lambda: deque(maxlen=COMMITS_MAX))
    _wait_until_step: int = 0

    def observe_all(self, events: Iterable[RawEvent]) -> None:
        for event in events:
            self.observe(event)
            self.measure(event)

    def measure(self, event: RawEvent) -> list[MeasuredRecovery]:
        """Keep an event for timing recoveries, and return the recoveries that it completes. Call it after `observe`."""
        kind = event.get("kind")
        epoch = event.get("epoch")
        worker_id = str(event.get("worker_id"))
        if kind == Kind.SCRIPT_STEP and self.script is not None:
            self.mttrs_s = self.script.mttrs_s
            return []
        if kind == Kind.STEP_COMMITTED:
            self._commits.append(event)
            return self._measure_completed(worker_id) if self.awaited_survivors else []
        if kind not in _IRRELEVANT_KINDS and (kind != Kind.SPAN or str(event.get("name")) in PHASES):
            self._changes.append(event)
        if kind == Kind.RECOVERY and event.get("lost") and isinstance(epoch, int):
            self.awaited_survivors.setdefault(epoch, set()).add(worker_id)
            self._wait_until_step = self.step + 1 + WAIT_STEPS_MAX  # counted from the interrupted step
        return []

    def _measure_completed(self, worker_id: str) -> list[MeasuredRecovery]:
        """Note a worker's commit, and measure and return the recoveries that are complete.

        A recovery is complete once all survivors that train have committed a step, or `WAIT_STEPS_MAX` have passed.
        """
        other_workers = {rank_state.worker_id for rank_state in self.rank_states.values() if rank_state.is_training} - {
            worker_id
        }
        for awaited in self.awaited_survivors.values():
            awaited &= other_workers
        overdue = self.step > self._wait_until_step
        completed_epochs = [epoch for epoch, awaited in self.awaited_survivors.items() if overdue or not awaited]
        if not completed_epochs:
            return []
        num_members = max(MEMBERS_MIN, len(self.ranks))
        newest_events = [
            *list(self._changes)[-num_members * CHANGES_PER_MEMBER :],
            *list(self._commits)[-num_members * COMMITS_PER_MEMBER :],
        ]
        measured = {
            recovery.epoch: recovery
            for recovery in recoveries(build_history(newest_events))
            if recovery.mttr_s is not None
        }
        for epoch in completed_epochs:
            del self.awaited_survivors[epoch]
        completed = [measured[epoch] for epoch in completed_epochs if epoch in measured]
        self.recoveries.extend(completed)
        self.mttrs_s.extend(recovery.mttr_s or 0.0 for recovery in completed)
        return completed
