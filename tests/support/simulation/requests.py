"""What a simulated worker may wait for."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Sleep:
    """Compute: nothing that arrives is looked at before the end."""

    duration_s: float


@dataclass(frozen=True, slots=True)
class Wait:
    """Block in the communicator until `done()`; `needs` tells who is still to be heard."""

    done: Callable[[], bool]
    needs: Callable[[], Iterable[str]]
    what: str


@dataclass(frozen=True, slots=True)
class WaitControl:
    """Block on what the node says alone, until `done()`; `timeout_s` None: for ever."""

    done: Callable[[], bool]
    what: str
    timeout_s: float | None


Request = Sleep | Wait | WaitControl
