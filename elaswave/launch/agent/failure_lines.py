"""What an agent prints about a failure besides the end of its own processes: how long the recovery took.

The figure is measured from the run's events, as the report does it. They are read only after a failure, and only by
the agent of the lowest surviving rank, whose output has the progress, too.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

from elaswave.base import outages
from elaswave.base.topology import View, ViewMember, lost_between
from elaswave.reports.history import build_history
from elaswave.reports.mttr import recoveries
from elaswave.reports.mttr_text import recovered_line
from elaswave.run.event_files import Follower
from elaswave.run.event_reading import as_integer
from elaswave.run.event_sampling import events_since
from elaswave.run.events import Kind
from elaswave.run.run_folder import current_run_folder, of_newest_training

DELAY_S = 0.2  # before the first reading and between two, which leaves the processors to the recovery
MARGIN_S = 2.0  # events are read from so long before the failure was seen
PATIENCE_STEPS = 3  # after so many steps, the commits of survivors that are still missing lie on other disks


@dataclass(slots=True)
class _Failure:
    before: View
    failed: tuple[ViewMember, ...]
    seen_t: float
    read_t: float
    follower: Follower | None = None
    events: list[dict[str, Any]] = field(default_factory=list)


class FailureLines:
    """Makes the lines that tell of a failure on another node, and of how long a recovery took."""

    def __init__(self) -> None:
        self._view: View | None = None
        self._failures: list[_Failure] = []
        self._told_epoch = 0  # the view number of the last recovery that was reported

    def poll(self, view: View | None, node_id: str, running: Collection[str], now_t: float) -> Iterator[str]:
        """Yield the lines about failures and recoveries that are new since the last call.

        `running` has the ids of this node's workers whose exit the agent has not reported yet.
        """
        if view is None:
            return
        before = self._view
        self._view = view
        if before is not None and before.epoch < view.epoch:
            yield from self._note_change(before, view, node_id, now_t)
        for failure in self._failures[:1]:  # the oldest first: its events have the later ones of its step, too
            are_exits_reported = not any(member.worker_id in running for member in failure.failed)
            if are_exits_reported and now_t - failure.read_t >= DELAY_S:
                failure.read_t = now_t
                yield from self._measure(failure, view)

    def finish(self) -> Iterator[str]:
        """Yield the lines of the recoveries that are still untold, once the node's workers have ended."""
        for failure in list(self._failures):
            assert self._view is not None
            yield from self._measure(failure, self._view, is_last_call=True)

    def _note_change(self, before: View, view: View, node_id: str, now_t: float) -> Iterator[str]:
        """Note the workers that have failed between two memberships, and yield a log line for each on another node.

        Only the node of the lowest surviving rank does so.
        """
        failed = lost_between(before, view)
        survivor = next((member for member in before.members if member not in failed), None)
        if not failed or survivor is None or survivor.node_id != node_id or before.finished:
            return
        self._failures.append(_Failure(before, failed, seen_t=now_t, read_t=now_t))
        parts = view.reason.split("; ")  # each failure has a part that ends in " rank N: cause"
        for member in failed:
            if member.node_id != node_id:
                cause = next((part.partition(": ")[2] for part in parts if f" rank {member.rank}: " in part), "")
                yield f"rank {member.rank} on another node died" + (f": {cause}" if cause else "")

    def _measure(self, failure: _Failure, view: View, *, is_last_call: bool = False) -> Iterator[str]:
        """Yield how long the recovery from a failure took, once all survivors have committed a step since.

        Missing commits are not awaited in the last call, or for more than `PATIENCE_STEPS` steps.
        """
        outages.attempt(lambda: self._read(failure), None)
        commits = [
            event
            for event in failure.events
            if event.get("kind") == Kind.STEP_COMMITTED and (as_integer(event.get("epoch")) or 0) > failure.before.epoch
        ]
        survivors = set(failure.before.worker_ids()) & set(view.worker_ids())
        is_overdue = is_last_call or len({event.get("step") for event in commits}) > PATIENCE_STEPS
        if not is_overdue and not (commits and survivors <= {event.get("worker_id") for event in commits}):
            return
        measured = [
            recovery
            for recovery in recoveries(build_history(failure.events))
            if recovery.epoch > failure.before.epoch and recovery.mttr_s is not None
        ]
        if measured or is_overdue:
            self._failures.remove(failure)
        for recovery in measured:
            if recovery.epoch > self._told_epoch:
                self._told_epoch = recovery.epoch
                yield recovered_line(recovery)

    def _read(self, failure: _Failure) -> None:
        """Add the run's new events to those of a failure, beginning shortly before the failure was seen."""
        if failure.follower is not None:
            failure.events += failure.follower.poll()
        elif (folder := current_run_folder()) is not None:
            follower = Follower(of_newest_training(folder))
            events = events_since(follower, failure.seen_t - MARGIN_S, failure.before.worker_ids())
            # A follower that has found no events is dropped, as it would read a long run from its beginning.
            failure.follower = follower if events else None
            failure.events = [
                event
                for event in events
                if event.get("kind") != Kind.VIEW or (as_integer(event.get("epoch")) or 0) >= failure.before.epoch
            ]
