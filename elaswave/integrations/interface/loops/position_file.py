"""The file with the position of a training, beside the states that a framework saves."""

import json
from pathlib import Path
from typing import Any

from elaswave.errors import ConfigError

POSITION_FILE = "elaswave.json"
POSITION_FORMAT = 1


def write_position(folder: Path, state: dict[str, Any]) -> None:
    (folder / POSITION_FILE).write_text(json.dumps({"format": POSITION_FORMAT, **state}))


def read_position(folder: Path) -> dict[str, Any]:
    """Read the position of the training from a checkpoint's folder; raise ConfigError for an unknown format."""
    state = json.loads((folder / POSITION_FILE).read_text())
    if (number := state.get("format", POSITION_FORMAT)) != POSITION_FORMAT:
        why = f"{POSITION_FILE} has format {number}; a newer release of elaswave reads it"
        raise ConfigError("a checkpoint", str(folder), why)
    return state
