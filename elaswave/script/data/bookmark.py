"""The job's position in the data, as the state of a loader."""

from collections.abc import Callable, Mapping
from typing import Any

from elaswave.errors import ConfigError

KEY = "elaswave"
"""Key of the job's position in the state of a loader that has one, as torchdata's `StatefulDataLoader`.

It replaces the loader's own state, as no worker reads all batches.
"""


def attach(loader: Any, get_position: Callable[[], Mapping[str, Any]]) -> None:
    """Let the `state_dict` of a stateful loader return the job's position in place of its own state."""
    if hasattr(loader, "load_state_dict"):
        loader.state_dict = lambda: {KEY: dict(get_position())}


def resume(loader: Any, position: Mapping[str, Any]) -> None:
    """Let the next loop over a loader begin at a position of `Job.position`, as `load_state_dict` would."""
    loader.next_iter_state = {KEY: position}


def read(loader: Any) -> Mapping[str, Any] | None:
    """Return the position that a script has loaded into its loader, if any. Only the first call returns it."""
    state = getattr(loader, "next_iter_state", None)
    if state is None:
        return None
    loader.next_iter_state = None
    if KEY not in state:
        why = (
            "is of a loader outside of a job, whose order differs; give the number of steps done: job.steps(after=...)"
        )
        raise ConfigError("loader.load_state_dict", "this state", why)
    return state[KEY]
