"""The status of a run, and the messages that its events give."""

import time
from dataclasses import dataclass
from enum import StrEnum


class RunStatus(StrEnum):
    STARTING = "starting"
    RUNNING = "running"
    WAITING = "waiting for workers"
    FINISHED = "finished"
    STOPPED = "stopped as asked"
    FAILED = "failed"
    LOST = "lost"  # its processes have ended without an error message

    @property
    def is_ongoing(self) -> bool:
        return self in (RunStatus.STARTING, RunStatus.RUNNING, RunStatus.WAITING)

    @property
    def is_bad(self) -> bool:
        return self in (RunStatus.FAILED, RunStatus.LOST)


class Tone(StrEnum):
    CALM = "calm"
    GOOD = "good"
    BAD = "bad"
    DETAIL = "detail"  # for the displays of a run, not for the output of the job


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """A message, with the wall time of its event."""

    t: float
    text: str
    tone: Tone = Tone.CALM
    is_progress: bool = False  # it only tells the newest step

    def __str__(self) -> str:
        return f"[{time.strftime('%H:%M:%S', time.localtime(self.t))}] {self.text}"
