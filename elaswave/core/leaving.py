"""Who leaves the job on purpose, and how far this worker is in doing so. `ending` carries it out.

```
STAYS  <--->  DEFERRED      it is to leave, but has the last copy of a shard: it goes after the next recovery
  |              |
  +---> LEFT <---+          also a spare that isn't needed
```
"""

from collections.abc import Iterable
from enum import Enum, auto


class Presence(Enum):
    STAYS = auto()
    DEFERRED = auto()
    LEFT = auto()


class Leaving:
    """One worker's state in the planned departures of its job.

    Attributes:
        leavers: ids of the members that leave after the last committed step; the same on all members.
        has_job_stopped: all members leave after the same step, and have tried to save it.
    """

    def __init__(self) -> None:
        self._presence = Presence.STAYS
        self.leavers = frozenset[str]()
        self.has_job_stopped = False

    @property
    def is_deferred(self) -> bool:
        """Whether this worker leaves as soon as the others have snapshots of its shard."""
        return self._presence is Presence.DEFERRED

    @property
    def has_left(self) -> bool:
        """Whether this worker has left on purpose, or is not needed."""
        return self._presence is Presence.LEFT

    def agree_on(self, leavers: Iterable[str]) -> None:
        """Take the ids of those that leave next from an exchange of all members, in a step or a recovery."""
        self.leavers = frozenset(leavers)

    def hand_over(self, *, is_leaver: bool) -> None:
        """Record that the leavers go in turns; if this worker is one, it says so again in each recovery."""
        if not self.has_left:
            self._presence = Presence.DEFERRED if is_leaver else Presence.STAYS

    def stop_job(self) -> None:
        """Record that no member stays."""
        self.has_job_stopped = True

    def depart(self) -> None:
        """Record that this worker is out of the job, for good."""
        self._presence = Presence.LEFT
