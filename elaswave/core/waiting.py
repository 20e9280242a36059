"""How the survivors wait for replacements, whatever their engine, and whatever they need them for."""

import math
from collections.abc import Callable
from contextlib import suppress
from itertools import compress
from typing import NamedTuple, Self

from elaswave.base.clock import Deadline
from elaswave.base.formatting import duration
from elaswave.base.topology import View
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.core.member_core import MemberCore
from elaswave.core.standstill import why_wait_ends
from elaswave.errors import DeadlineExceeded, PeerLost
from elaswave.run.event_fields import Waiting
from elaswave.run.events import Recorder, Severity, StepPart
from elaswave.run.telling import tell

NOT_WAITING = -1.0  # in place of the seconds that a worker has waited
POLL_S = 0.02


class WaitStatus(NamedTuple):
    """What all survivors know after one round of a wait.

    Attributes:
        newest_epoch: the epoch of the newest view that all survivors have received.
        why_over: why the wait is in vain; empty if it goes on.
        is_stopped: all survivors were told to stop.
        leavers: the indices of those that were told to leave.
        waited_s: the longest time that one of them has waited.
    """

    newest_epoch: int
    why_over: str
    is_stopped: bool
    leavers: tuple[int, ...] = ()
    waited_s: float = 0.0


class ReplacementWait:
    """The survivors' joint wait for the replacements of failed workers.

    Args:
        survivors: returns the group of the workers that wait, which changes with each view.
        patience_s: the limit of a wait that only saves time. Such a wait begins at once, and the user isn't told, as
            it is part of a recovery.
    """

    def __init__(self, member: MemberCore, survivors: Callable[[], Group], patience_s: float | None = None) -> None:
        """Prepare the surviving workers' joint wait for the replacements of failed ones."""
        self._member = member
        self._survivors = survivors
        # Called on all survivors after each round of the wait, so it may be collective.
        self.on_review: Callable[[WaitStatus], None] = lambda _: None
        self._patience_s = patience_s
        self._since_s = None if patience_s is None else member.recorder.clock.monotonic()
        self._informs_user = False  # true on the survivor that has waited longest, as rank 0 may have just joined

    @classmethod
    def to_save_time(cls, member: MemberCore, patience_s: float) -> Self:
        """Return a wait of all members that only saves time, as they could also go on without the replacements."""
        return cls(member, member.world, patience_s)

    @property
    def limit_s(self) -> float:
        """The longest time that the surviving workers wait for the replacements of failed ones."""
        if self._patience_s is not None:
            return self._patience_s
        settings = self._member.config.elasticity
        return settings.wait_for_workers_s + settings.start_timeout_s

    def review(self, reason: str, *, is_coming: bool = True) -> WaitStatus:
        """Agree with the other survivors on whether to keep waiting for replacement workers, and call `on_review`.

        Collective; raises PeerLost. `reason` says what the survivors need further workers for.
        """
        review = self._review(reason, is_coming=is_coming, ends_by_leaver=True)
        self.on_review(review)
        return review

    def review_between_steps(self, reason: str, *, is_coming: bool = True) -> WaitStatus:
        """Agree on whether the wait goes on. Requests to leave don't end it: the caller or the step boundary answers.

        By default, `is_coming` assumes that a new node may join.
        """
        return self._review(reason, is_coming=is_coming, ends_by_leaver=False)

    def next_view(self, reason: str = "") -> View | None:
        """Wait in a recovery for replacement workers; return the membership (view) with them, or None if none comes.

        Collective. A stop ends the wait; so does a single worker's leave, if the job can go on without replacements.
        """
        member = self._member
        is_needed = self._patience_s is None  # the job can't go on without them; otherwise waiting only saves time
        while True:
            review = self.review_between_steps(reason, is_coming=is_needed or bool(member.client.coming_ranks))
            if not is_needed:  # all members have taken part
                member.agree_on_epoch(review.newest_epoch)
            if (view := view_to_go_on(member, review)) is not None:
                return view
            if review.why_over or review.is_stopped or (review.leavers and not is_needed):
                return None
            if is_needed:
                show_progress(member)
            poll_views(member)

    def await_view(self, reason: str) -> None:
        """Wait for replacement workers, and raise PeerLost to restart the recovery with them; return if none comes."""
        if (view := self.next_view(reason)) is not None:
            self._member.views.agree_on_next(view)
            raise PeerLost(view.epoch)
        self.end()

    def _review(self, reason: str, *, is_coming: bool, ends_by_leaver: bool) -> WaitStatus:
        """Decide with the other survivors whether waiting for replacement workers is in vain. Collective.

        The first call also tells the user that the job waits.
        """
        member = self._member
        group = self._survivors()
        now_s = member.recorder.clock.monotonic()
        waited_s = NOT_WAITING if self._since_s is None else now_s - self._since_s
        client = member.client
        own_row = [
            member.newest_epoch(),
            is_coming,
            waited_s,
            client.is_leaving,
            client.node_id,
            bool(client.node_signal),
        ]
        epochs, coming, waits_s, leaving, node_ids, signals = zip(*gather_json(group, own_row), strict=True)
        signalled = {*compress(node_ids, signals)}  # also the workers of these nodes that have not read the message yet
        leavers = tuple(index for index, node_id in enumerate(node_ids) if leaving[index] or node_id in signalled)
        self._informs_user = group.rank == waits_s.index(max(waits_s))
        why_over = why_wait_ends(
            is_told_to_stop=ends_by_leaver and any(leaving),
            is_coming=any(coming),
            waited_s=min(waits_s),
            limit_s=self.limit_s,
        )
        if not why_over and self._since_s is None:
            self._since_s = now_s
            if self._informs_user:
                self._emit(f"{reason}, so the job waits up to {duration(self.limit_s)} for replacements")
        return WaitStatus(min(epochs), why_over, len(leavers) == len(node_ids), leavers, max(0.0, *waits_s))

    def end(self) -> None:
        """Record that the wait for replacement workers has ended, and tell the user.

        Every survivor records it, as the one that has recorded the beginning may have failed.
        """
        if self._since_s is not None:
            waited_s = self._member.recorder.clock.monotonic() - self._since_s
            self._since_s = None
            self._emit(f"the job has waited {duration(waited_s)} for replacements", waited_s)

    def _emit(self, message: str, waited_s: float | None = None) -> None:
        """Record the start of the wait, or with `waited_s` its end, as an event; one survivor tells the user."""
        member = self._member
        record = tell if self._informs_user else Recorder.emit
        record(member.recorder, Waiting, step=member.step, message=message, severity=Severity.INFO, waited_s=waited_s)


def view_to_go_on(member: MemberCore, review: WaitStatus) -> View | None:
    """Return the newer view that all survivors have received and can train in, if there is one."""
    view = member.views.at_boundary(review.newest_epoch)
    return None if view is None or view.paused else view


def wait_alone(
    member: MemberCore, is_over: Callable[[], object], pause: Callable[[], None], limit_s: float = math.inf
) -> bool:
    """Call `pause` until `is_over`, in a wait for replacements that needs no agreement with the other survivors.

    Returns False if the limit has passed before, or this worker has been told to leave.
    """
    deadline = Deadline(limit_s, member.recorder.clock)
    while not is_over():
        if deadline.passed() or member.client.is_leaving:
            return False
        pause()
    return True


def poll_views(member: MemberCore) -> None:
    """Wait a moment, or until a newer view has arrived."""
    with suppress(DeadlineExceeded):
        member.client.wait_view(member.newest_epoch(), Deadline(POLL_S, member.recorder.clock))


def poll_peers(member: MemberCore) -> None:
    """Wait a moment for messages, without being taken for hung. Raises PeerLost."""
    show_progress(member)
    member.communicator.poll(POLL_S)


def show_progress(member: MemberCore) -> None:
    """Report progress to the agent and the peers, so that a member that waits isn't taken for hung."""
    if not member.has_finished:
        member.liveness.note_point(member.step, StepPart.SNAPSHOT)  # this point has the longest timeout
    member.communicator.announce_progress()
