"""The events of an unedited script that keeps its processes, which its agents write; see `event_fields`."""

from collections.abc import Sequence
from enum import StrEnum

from elaswave.run.event_fields import Event, event
from elaswave.run.events import Kind


class ScriptEnd(StrEnum):
    RESTART = "restart"
    FINISHED = "finished"
    FAILED = "failed"
    SIGNAL = "signal"


@event(Kind.SCRIPT_STARTED)
class ScriptStarted(Event):
    """A node has started its processes of an unedited script, all of which restart after a failure."""

    start: int
    """A number that grows with each start of all processes, as in the next three events."""
    script: str
    node_id: str
    members: Sequence[tuple[int, int, int]]
    """Rank, process id and `started_ticks` of each process."""
    cause: str
    """Cause of the restart; empty at the first start."""


@event(Kind.SCRIPT_RESUMED)
class ScriptResumed(Event):
    """Such a script has taken its first step after a restart."""

    start: int
    step: int
    """The step after which the script continues."""
    lost_steps: int | None
    """Number of steps lost in the restart; null if it is unknown whether the script has resumed, and the count of steps
    then continues."""
    message: str


@event(Kind.SCRIPT_STEP)
class ScriptStep(Event):
    """The newest step of such a script. Of short steps, only the first, the last and a sample are recorded."""

    start: int
    step: int
    done_t: float
    """When `optimizer.step()` returned on rank 0."""
    checkpoint: int
    """The step of its newest checkpoint, 0 for none."""


@event(Kind.SCRIPT_STOPPED)
class ScriptStopped(Event):
    """A node's processes of such a script have ended, or are being stopped."""

    start: int
    end: str
    """Why the processes end: `restart`, `finished`, `failed` or `signal`."""
    failed_t: float | None = None
    """When a process of this node failed."""
    error: str = ""
    """The error that ends the job."""
