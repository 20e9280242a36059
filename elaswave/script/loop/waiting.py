"""The one way in which the survivors of a loop wait for replacements, whatever they need them for."""

from itertools import compress
from typing import TYPE_CHECKING, NamedTuple

from elaswave.base.formatting import duration
from elaswave.core.carrier import gather_json
from elaswave.errors import PeerLost
from elaswave.launch.command import tell_user
from elaswave.run.event_fields import Waiting
from elaswave.script.loop.succession import wait_a_moment

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

NOT_WAITING = -1.0  # in place of the seconds that a worker has waited


class Review(NamedTuple):
    """What all survivors know after one round of a wait.

    Attributes:
        newest_epoch: of the views that all have received.
        why_over: why the wait is in vain; empty if it goes on.
        is_stopped: all were told to stop.
    """

    newest_epoch: int
    why_over: str
    is_stopped: bool


class ReplacementWait:
    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._since_s: float | None = None
        self._informs_user = False  # it has waited longest; the first worker may be a replacement that came meanwhile

    @property
    def limit_s(self) -> float:
        settings = self._loop.member.config.elasticity
        return settings.wait_for_workers_s + settings.start_timeout_s

    def review(self, reason: str, *, is_coming: bool = True) -> Review:
        """Collective; raises PeerLost. `reason`: for what the survivors need further workers."""
        return self._review(reason, is_coming=is_coming, is_leaving=self._loop.member.client.is_leaving)

    def review_between_steps(self, reason: str, *, is_coming: bool = True) -> Review:
        """For a wait that no stop ends, as the step boundary lets workers leave. By default a new node may join."""
        return self._review(reason, is_coming=is_coming, is_leaving=False)

    def await_view(self, reason: str) -> None:
        """In a recovery: raises PeerLost to enter a view with further members; returns if none comes. Collective."""
        member = self._loop.member
        while not (review := self.review_between_steps(reason)).why_over:
            if (view := member.views.at_boundary(review.newest_epoch)) is not None and not view.paused:
                member.views.agreed_next = view
                raise PeerLost(view.epoch)
            wait_a_moment(self._loop)
        self.end()

    def _review(self, reason: str, *, is_coming: bool, is_leaving: bool) -> Review:
        member = self._loop.member
        group = self._loop.workers.group
        now_s = member.recorder.clock.monotonic()
        waited_s = NOT_WAITING if self._since_s is None else now_s - self._since_s
        client = member.client
        own_row = [member.newest_epoch(), is_coming, waited_s, is_leaving, client.node_id, bool(client.node_signal)]
        epochs, coming, waits_s, leaving, node_ids, signals = zip(*gather_json(group, own_row), strict=True)
        signalled = {*compress(node_ids, signals)}  # also the workers of these nodes that have not read the message yet
        is_stopped = all(leaves or node_id in signalled for leaves, node_id in zip(leaving, node_ids, strict=True))
        self._informs_user = group.rank == waits_s.index(max(waits_s))
        why_over = ""
        if any(leaving):
            why_over = "workers were told to stop before a replacement came"
        elif not any(coming):
            why_over = "no replacement is coming"
        elif min(waits_s) > self.limit_s:
            why_over = f"no replacement has come within {duration(self.limit_s)}"
        elif self._since_s is None:
            self._since_s = now_s
            if self._informs_user:
                self._emit(f"{reason}, so the job waits up to {duration(self.limit_s)} for replacements")
        return Review(min(epochs), why_over, is_stopped=is_stopped)

    def end(self) -> None:
        """Every survivor records it, as the one that has recorded the beginning may have failed."""
        if self._since_s is not None:
            waited_s = self._loop.member.recorder.clock.monotonic() - self._since_s
            self._since_s = None
            self._emit(f"the job has waited {duration(waited_s)} for replacements", waited_s)

    def _emit(self, message: str, waited_s: float | None = None) -> None:
        member = self._loop.member
        member.recorder.emit(Waiting, step=member.step, message=message, waited_s=waited_s)
        if self._informs_user:
            tell_user(message)
