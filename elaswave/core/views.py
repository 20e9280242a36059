"""Choose which received view to enter next, so that all members take the same path through the views.

Views are totally ordered, but reach workers at different times. Workers meet in the same view because each follows the
same chain: from its current view to the first later view that invalidates it.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import median
from typing import TYPE_CHECKING

from elaswave.base.clock import SYSTEM, Clock, Deadline
from elaswave.base.topology import View, absent_from, lost_between
from elaswave.core.carrier import gather_rows
from elaswave.core.choice import Choice, Outlook, decide
from elaswave.errors import DeadlineExceeded, Dismissed, Fenced
from elaswave.launch.exit_report import this_worker

if TYPE_CHECKING:
    from elaswave.core.member import Member


def first_interrupting(current: View, seen: Sequence[View], *, is_recovered: bool) -> View | None:
    """The first view that interrupts what a worker is doing in view `current`, or None.

    Once it has recovered there, and computes steps, only a death interrupts: all others have too, and a join or
    planned leave waits for the step boundary. During a recovery any departure interrupts, and so does a change of
    primary, after which views that others have seen may never arrive.
    """
    for view in seen:
        if view.epoch <= current.epoch:
            continue
        if lost_between(current, view) or current.relinks != view.relinks:
            return view
        if not is_recovered and (absent_from(current, view) or view.term != current.term or current.paused):
            return view
    return None


def end_of_interruptions(start: View, seen: Sequence[View]) -> View:
    """Follow interruptions from `start` to a view that no received view invalidates."""
    target = start
    while (later := first_interrupting(target, seen, is_recovered=False)) is not None:
        target = later
    return target


def at_boundary(current: View, seen: Sequence[View], agreed_epoch: int) -> View | None:
    """The view to enter at a step boundary, or None to stay; all members have received views up to `agreed_epoch`."""
    coming = next((view for view in seen if current.epoch < view.epoch <= agreed_epoch), None)
    return None if coming is None else end_of_interruptions(coming, seen)


@dataclass(slots=True)
class WorkerViews:
    """The views that one worker has received and entered."""

    current: View | None = None
    entered_epoch: int = 0  # of the last view it has begun to enter; 0 before the first
    newer: list[View] = field(default_factory=list)
    is_recovered: bool = False  # the recovery into `current` is complete, and the worker computes steps
    chosen: View | None = None  # the next one to enter, although it only adds members to the current one

    @property
    def newest_epoch(self) -> int:
        return self.newer[-1].epoch if self.newer else self.entered_epoch

    def note_received(self, view: View) -> int | None:
        """Store a view; returns the epoch of the first view that invalidates current work, if there is one."""
        self.newer.append(view)
        if self.current is None:
            return None
        cut = first_interrupting(self.current, self.newer, is_recovered=self.is_recovered)
        return None if cut is None else cut.epoch

    def next_to_enter(self, worker_id: str, epoch_of_peers: int) -> View | None:
        """The view to enter: the end of the chain from the current one; None if there is none yet, or it is paused.

        A worker whose node was unreachable for a moment gets only the newest view, and enters that, while others may
        enter an earlier one. Nothing interrupts those others, so they follow once they hear from it.
        `epoch_of_peers` is the newest one in which another member was heard.
        """
        start = self.chosen or self.current or next(view for view in self.newer if view.member(worker_id) is not None)
        target = end_of_interruptions(start, self.newer)
        if self.current is not None and target.epoch <= self.entered_epoch < epoch_of_peers:
            target = next(
                (end_of_interruptions(view, self.newer) for view in self.newer if view.epoch >= epoch_of_peers), target
            )
        if target.paused or (self.current is not None and target.epoch <= self.entered_epoch):
            return None
        if target.finished:
            raise Dismissed("the job was done before this worker could take part")
        if target.member(worker_id) is None:
            raise Fenced(f"view {target.epoch} does not contain this worker: {target.reason}")
        return target

    def enter(self, view: View) -> None:
        self.current = view
        self.entered_epoch = view.epoch
        self.chosen = None
        this_worker.epoch = view.epoch

    def note_recovered(self) -> None:
        self.is_recovered = True
        self.newer = [view for view in self.newer if view.epoch > self.entered_epoch]

    def at_boundary(self, agreed_epoch: int) -> View | None:
        assert self.current is not None
        return at_boundary(self.current, self.newer, agreed_epoch)


REMEMBERED = 8  # number of last steps, recoveries and arrivals whose median is taken
NOT_MEASURED = -1
LOOP_LEFT = 1 << 40  # a step number larger than any real one


@dataclass(frozen=True, slots=True)
class MedianTimings:
    """Medians over all members, in seconds; None where nothing was measured yet."""

    steps_left: int
    step_s: float | None = None
    shrink_s: float | None = None  # duration of a recovery in which a member was lost
    admit_s: float | None = None  # the same where a member was added
    arrival_s: float | None = None  # time from a loss until the replacement was a member
    is_loop_left: bool = False  # some script has left its loop, so the job ends even if steps of the config are left


class Timings:
    def __init__(self, clock: Clock = SYSTEM) -> None:
        self._now = clock.monotonic
        self._known = [deque[float](maxlen=REMEMBERED) for _ in range(4)]
        self._steps, self._shrinks, self._admits, self._arrivals = self._known
        self._lost_at: dict[int, float] = {}
        self._newest: View | None = None
        self.is_loop_left = False

    def note_step(self, seconds: float) -> None:
        self._steps.append(seconds)

    def note_view(self, view: View) -> None:
        """A view has arrived: note which ranks became free and which were taken again."""
        before = self._newest
        self._newest = view
        if before is None:
            return
        now = self._now()
        there = set(view.ranks())
        for member in lost_between(before, view):
            if member.rank not in there:
                self._lost_at[member.rank] = now
        for member in absent_from(view, before):
            if member.rank in self._lost_at:
                self._arrivals.append(now - self._lost_at.pop(member.rank))

    def note_recovery(self, seconds: float, before: View | None, view: View) -> None:
        if before is not None and lost_between(before, view):
            self._shrinks.append(seconds)
        elif before is not None and absent_from(view, before):
            self._admits.append(seconds)

    def row(self, step: int) -> list[int]:
        """What this worker tells the others: its last committed step, and its medians in microseconds."""
        medians = [round(1e6 * median(values)) if values else NOT_MEASURED for values in self._known]
        return [LOOP_LEFT if self.is_loop_left else step, *medians]


def merge_timings(rows: Sequence[Sequence[int]], steps: int) -> MedianTimings:
    step, *columns = zip(*rows, strict=True)
    known = [[value for value in column if value != NOT_MEASURED] for column in columns]
    medians = (median(column) / 1e6 if column else None for column in known)
    return MedianTimings(max(0, steps - max(step)), *medians, is_loop_left=max(step) == LOOP_LEFT)


PATIENCE = 2.0  # stop waiting after this multiple of the expected time
POLL_S = 0.02


def choose_replacement(seen: MedianTimings, before: View | None, view: View) -> tuple[Choice | None, str]:
    """What to do in a view in which members are lost, and why; nothing if none is lost or being replaced.

    Each choice is rated by when the run would end, from what members have measured so far: the first time nobody is
    waited for. A step with fewer members is assumed to take longer in proportion.
    """
    lost = lost_between(before, view) if before is not None else ()
    taken = {member.rank for member in lost} & set(view.ranks())
    ranks = ", ".join(map(str, view.coming or sorted(taken)))
    if not view.coming:
        places = f"the places of rank {ranks} are" if len(taken) > 1 else f"the place of rank {ranks} is"
        return (Choice.SWAP, f"swap: {places} taken at once") if taken else (None, "")
    if seen.arrival_s is None or seen.step_s is None:
        return Choice.SHRINK, f"shrink: rank {ranks} will be replaced, but it is not known when"
    here = len(view.members)
    outlook = Outlook(
        steps_left=seen.steps_left,
        arrival_s=seen.arrival_s,
        step_full_s=seen.step_s,
        step_now_s=float("inf"),
        step_shrunk_s=seen.step_s * (here + len(view.coming)) / here,
        shrink_s=seen.shrink_s or 0.0,
        admit_s=seen.admit_s or 0.0,
    )
    return decide(outlook)


def wait_for_replacements(member: "Member", view: View, limit_s: float) -> View | None:
    """Wait, together with all members, for the view with the replacements; None if they don't come in time."""
    limit_us = round(1e6 * limit_s)
    began = member.recorder.clock.monotonic()
    while True:
        waited_us = round(1e6 * (member.recorder.clock.monotonic() - began))
        rows = gather_rows(member.world(), [member.newest_epoch(), waited_us])
        member.agreed_epoch = min(row[0] for row in rows)
        target = at_boundary(view, member.newer_views, member.agreed_epoch)
        if target is not None and not target.paused:
            return target
        if max(row[1] for row in rows) > limit_us:
            return None
        with suppress(DeadlineExceeded):
            member.client.wait_view(member.newest_epoch(), Deadline(POLL_S, member.recorder.clock))
