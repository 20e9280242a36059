"""Choose which received view to enter next, so that all members take the same path through the views.

Views are totally ordered, but reach workers at different times. Workers meet in the same view because each follows the
same chain: from its current view to the first later view that invalidates it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from elaswave.base.topology import View, absent_from, lost_between
from elaswave.core.choice import Choice
from elaswave.errors import Dismissed, Fenced
from elaswave.launch.worker.status import this_worker


def first_interrupting(current: View, received: Sequence[View], *, is_recovered: bool) -> View | None:
    """Return the first received membership (view) that interrupts a worker in the view `current`, or None.

    Once the worker has recovered and trains, only a failure or a relink interrupts it; joins and planned leaves wait
    for the step boundary. During a recovery any departure interrupts, and so does a change of primary, after which
    views that others have seen may never arrive.
    """
    for view in received:
        if view.epoch <= current.epoch:
            continue
        if lost_between(current, view) or current.relinks != view.relinks:
            return view
        if not is_recovered and (absent_from(current, view) or view.term != current.term or current.paused):
            return view
    return None


def end_of_interruptions(start: View, received: Sequence[View]) -> View:
    """Return the view in which a recovery into `start` would end, as later views interrupt it one after another.

    A view is an agreed membership of the job. One that has lost a further member interrupts a running recovery.
    """
    target = start
    while (later := first_interrupting(target, received, is_recovered=False)) is not None:
        target = later
    return target


def at_boundary(current: View, received: Sequence[View], agreed_epoch: int) -> View | None:
    """Return the view to enter at a step boundary, or None to stay.

    All members have received the views up to `agreed_epoch`.
    """
    first_agreed = next((view for view in received if current.epoch < view.epoch <= agreed_epoch), None)
    return None if first_agreed is None else end_of_interruptions(first_agreed, received)


@dataclass(slots=True, kw_only=True)
class Recovery:
    """One attempt to enter a view, for its event."""

    before: View | None
    cause: str
    choice: Choice | None = None  # about a replacement that is on its way
    reason_of_choice: str = ""
    phases_s: dict[str, float] = field(default_factory=dict)


@dataclass(slots=True)
class WorkerViews:
    """The views that one worker has received and entered."""

    current: View | None = None
    entered_epoch: int = 0  # of the last view it has begun to enter; 0 before the first
    newer: list[View] = field(default_factory=list)  # received since the last recovery, oldest first
    is_recovered: bool = False  # the recovery into `current` is complete, and the worker computes steps
    agreed_next: View | None = None  # members have agreed to enter it, although it only adds members

    @property
    def newest_epoch(self) -> int:
        return self.newer[-1].epoch if self.newer else self.entered_epoch

    def note_received(self, view: View) -> int | None:
        """Store a new membership (view); return the epoch of the first one that invalidates current work, or None."""
        self.newer.append(view)
        if self.current is None:
            return None
        interruption = first_interrupting(self.current, self.newer, is_recovered=self.is_recovered)
        return None if interruption is None else interruption.epoch

    def next_to_enter(self, worker_id: str, epoch_of_peers: int) -> View | None:
        """Return the membership (view) that this worker recovers into next; None if there is none yet, or it is paused.

        A worker whose node was unreachable for a moment gets only the newest view, and enters that, while others may
        enter an earlier one. Nothing interrupts those others, so they follow once they hear from it.
        `epoch_of_peers` is the newest one in which another member was heard.
        """
        start = self.agreed_next or self.current or self._first_with(worker_id)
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

    def _first_with(self, worker_id: str) -> View:
        return next(view for view in self.newer if view.member(worker_id) is not None)

    def begin_recovery(self) -> None:
        self.is_recovered = False

    def agree_on_next(self, view: View) -> None:
        """Make the next recovery begin with this view, although it only adds members."""
        self.agreed_next = view

    def enter(self, view: View) -> None:
        """Make a membership view (the job's workers and their ranks) this worker's current one."""
        self.current = view
        self.entered_epoch = view.epoch
        self.agreed_next = None
        this_worker.epoch = view.epoch

    def note_recovered(self) -> None:
        """Record that the recovery into the current view is complete, and forget the views up to that one."""
        self.is_recovered = True
        self.newer = [view for view in self.newer if view.epoch > self.entered_epoch]

    def at_boundary(self, agreed_epoch: int) -> View | None:
        """Return the view to enter between two steps, or None; all members have the views up to `agreed_epoch`."""
        assert self.current is not None
        return at_boundary(self.current, self.newer, agreed_epoch)
