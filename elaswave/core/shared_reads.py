"""Lets one member read what several need from a checkpoint, so that the load on the storage doesn't grow with them.

If that member can't read it, all raise its error.

## Limits (checkpoints): What a resume verifies and reads

Before a job resumes from a folder's newest checkpoint, one worker verifies its checksums, and that its pieces cover
every tensor. Each shard is then read by one worker. The unsharded state, the list of pieces, and a shard that replicas
have in common are read once, and passed on. So all workers together read a checkpoint about twice, whatever their
number. Only the small `elaswave.json` is read by each, and up to 64 kB beyond each end of its part of a tensor. A
framework's own checkpoint is loaded by each worker for itself, as under torchrun, so each replica reads it once.

A checkpoint that the user names by its own path is not verified first.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from elaswave.communicator.group import Group
from elaswave.errors import ConfigError
from elaswave.state import states

Value = TypeVar("Value")


def read_once(group: Group | None, read: Callable[[], Value], ranks: Sequence[int] | None = None) -> Value:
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
