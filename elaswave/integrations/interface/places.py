"""The kinds of place that a script can be at, which decide what it sees of the other ranks."""

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, NamedTuple


class ImitatedRank(NamedTuple):
    """A rank that this worker acts as, and the function that serves its collectives.

    `gather` is given the name of a collective and this rank's value, and returns the values of all ranks.
    """

    rank: int
    gather: Callable[[str, Any], list[Any]]
    is_loading: bool = False


class ScriptRegion(Enum):
    """The kinds of place that a script can be at: code that sees a single process, a batch, or outside of batches."""

    ALONE = auto()
    BATCH = auto()
    OUTSIDE = auto()
