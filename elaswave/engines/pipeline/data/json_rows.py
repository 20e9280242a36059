"""Reads the rows of a JSON file as Python does: with NaN, Infinity, and values of any type in a column."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TextIO

from elaswave.errors import ConfigError

DECODER = json.JSONDecoder(parse_constant=lambda _: None)
SPACE = re.compile(r"[\s\ufeff]*")  # files that were joined have byte order marks within


def json_rows(file: Path, text: TextIO) -> Iterator[dict[str, Any]]:
    """Yield the objects in `text`, the content of `file`. A string in an array is a row with the column `text`."""
    for number, row in enumerate(_values(file, text), 1):
        if not isinstance(row, dict):
            raise ConfigError("data.path", str(file), f"row {number} is no JSON object with columns")
        yield row


def _values(file: Path, text: TextIO) -> Iterator[Any]:
    """Yield the values of a file that has one in each line. An array, or indented objects, are read at once."""
    for number, line in enumerate(text, 1):
        content = line.strip()
        is_whole = content.endswith("}") and not content.startswith("[")  # else the rest of the file is parsed with it
        for value in _parse(file, content if is_whole or not content else line + text.read(), number):
            if isinstance(value, list):
                yield from ({"text": row} if isinstance(row, str) else row for row in value)
            else:
                yield value


def _parse(file: Path, text: str, first_line: int) -> Iterator[Any]:
    """Yield the JSON values in a text that begins in line `first_line` of a file; errors name the line."""
    position = 0
    try:
        while (position := SPACE.match(text, position).end()) < len(text):  # type: ignore[union-attr]  # always matches
            value, position = DECODER.raw_decode(text, position)
            yield value
        return
    except json.JSONDecodeError as error:
        problem = f"line {first_line + error.lineno - 1}: {error.msg}"
    except (ValueError, RecursionError) as error:
        problem = f"line {first_line}: {error}"
    raise ConfigError("data.path", str(file), f"cannot be read as json: {problem}")
