"""The one way in which the survivors of a loop wait for replacements, whatever they need them for."""

from typing import TYPE_CHECKING, NamedTuple

from elaswave.base.formatting import duration
from elaswave.core.carrier import gather_json
from elaswave.run.event_fields import Waiting

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop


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

    @property
    def limit_s(self) -> float:
        settings = self._loop.member.config.elasticity
        return settings.wait_for_workers_s + settings.start_timeout_s

    def review(self, reason: str, *, is_coming: bool = True) -> Review:
        """Collective; raises PeerLost. `reason`: for what the survivors need further workers."""
        member = self._loop.member
        workers = self._loop.workers
        now_s = member.recorder.clock.monotonic()
        is_late = self._since_s is not None and now_s - self._since_s > self.limit_s
        own_row = [member.newest_epoch(), is_coming, is_late, member.client.is_leaving]
        epochs, coming, late, leaving = zip(*gather_json(workers.group, own_row), strict=True)
        why_over = ""
        if any(leaving):
            why_over = "workers were told to stop before a replacement came"
        elif not any(coming):
            why_over = "no replacement is coming"
        elif all(late):
            why_over = f"no replacement has come within {duration(self.limit_s)}"
        elif self._since_s is None:
            self._since_s = now_s
            self._emit(f"{reason}, so the job waits up to {duration(self.limit_s)} for replacements")
        return Review(min(epochs), why_over, is_stopped=all(leaving))

    def end(self) -> None:
        if self._since_s is not None:
            waited_s = self._loop.member.recorder.clock.monotonic() - self._since_s
            self._since_s = None
            self._emit(f"has waited {duration(waited_s)} for replacements", waited_s)

    def _emit(self, message: str, waited_s: float | None = None) -> None:
        member = self._loop.member
        if self._loop.workers.is_first or waited_s is not None:  # the first one may be a replacement by then
            member.recorder.emit(Waiting, step=member.step, message=message, waited_s=waited_s)
