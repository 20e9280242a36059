"""Writes and reads the script's values in a checkpoint, in which a secret is stored by its name."""

from collections.abc import Callable
from functools import partial
from typing import IO, Any

import torch

from elaswave.base import redaction
from elaswave.state import states


def saver(value: Any) -> Callable[[IO[bytes]], None]:
    """Return a function that writes a value as it is now to a file; raise ConfigError if it can't be stored."""
    storable = states.storable(value)
    return lambda file: torch.save(states.map_texts(storable, redaction.known().hidden), file)


def restored(stored: Any, *, needs_secrets: bool = True) -> Any:
    """Return the value that a `saver` has written, with this run's secrets; raise ConfigError if it lacks one."""
    reveal = partial(redaction.known().revealed, may_lack=not needs_secrets)
    return states.from_storable(states.map_texts(stored, reveal))
