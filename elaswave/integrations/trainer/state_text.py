"""Encodes a Trainer's state as JSON, whatever its script has put among the metrics."""

import json
import sys
from typing import Any

from elaswave.base import omissions
from elaswave.state import states

ENCODED = "elaswave.encoded"  # the only key of a dict that stands for a value that JSON lacks


def dumps(value: Any, name: str) -> str:
    """Return a value as JSON for `loads`, also if it contains tensors or arrays.

    A part that is no data becomes None, and a warning gives its path, beginning with `name`.
    """
    try:
        return json.dumps(value)
    except TypeError:
        return json.dumps(_encoded(value, name))


def loads(text: str) -> Any:
    return json.loads(text, object_hook=lambda part: states.from_text(part[ENCODED]) if ENCODED in part else part)


def _encoded(value: Any, name: str) -> Any:
    """Return a value with each part that JSON lacks, such as a tensor, encoded as text; None for one that can't be.

    `name` is the value's path, for the warning.
    """
    if value is None or isinstance(value, states.SIMPLE):
        return value
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: _encoded(part, f"{name}[{key!r}]") for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_encoded(part, f"{name}[...]") for part in value]
    with omissions.tolerated(f"new workers and the job's own checkpoints get None for {name}"):
        if (text := states.as_text(value, sys.maxsize)) is None:
            raise TypeError(f"a {type(value).__name__} can't be sent")
        return {ENCODED: text}
    return None
