"""Lets one member read what several need from a checkpoint, so that the load on the storage doesn't grow with them.

If that member can't read it, all raise its error.
"""

from collections.abc import Callable, Sequence
from typing import Any

from elaswave.communicator.group import Group
from elaswave.errors import ConfigError
from elaswave.state import states


def read_once[Value](group: Group | None, read: Callable[[], Value], ranks: Sequence[int] | None = None) -> Value:
    """Call `read` on one member, and return its value on all.

    Collective among `ranks`, by default all members. The value must be `states.storable`. Raises PeerLost.
    """
    if group is None:
        return read()
    reader, *others = ranks or range(group.size)
    outcome: dict[str, Any] = {}
    if group.rank == reader:
        try:
            outcome["value"] = read()
        except ConfigError as error:
            outcome["error"] = error.key, str(error.value), error.explanation
    if others:
        outcome = states.send_to(group, outcome, reader, others)
    if "error" in outcome:
        raise ConfigError(*outcome["error"])
    return outcome["value"]
