"""Extracts one column of JSON files, read as Python reads them: with NaN, Infinity and any types in other columns."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, TextIO

from elaswave.base.spelling import normalized_name
from elaswave.errors import ConfigError


def extract_column(files: Iterable[tuple[Path, Path]], column: str, target: Path) -> bool:
    """Write JSON lines that have only the wanted column; false if there is no row.

    Args:
        files: for each file, its path as the user has named it, and the path of its text in UTF-8.

    Raises:
        ConfigError: a row is no JSON object, or no row has the column.
    """

    def is_wanted(name: str) -> bool:
        return normalized_name(name) == normalized_name(column)

    names = dict[str, None]()
    with target.open("w", encoding="utf-8") as output:
        for file, in_utf8 in files:
            for row in _rows(file, in_utf8):
                names |= dict.fromkeys(row)
                # rows keep their numbers, so that one without a value is named later
                output.write(json.dumps({name: value for name, value in row.items() if is_wanted(name)}) + "\n")
    if names and not any(map(is_wanted, names)):
        raise ConfigError("data.column", column, f"use one of {', '.join(names)}")
    return bool(names)


def _rows(file: Path, in_utf8: Path) -> Iterator[dict[str, Any]]:
    """Yield the JSON objects in `in_utf8`, the UTF-8 text of the user's `file`, which errors name."""
    with in_utf8.open(encoding="utf-8") as text:
        for number, row in enumerate(_values(file, text), 1):
            if not isinstance(row, dict):
                raise ConfigError("data.path", str(file), f"row {number} is no JSON object with columns")
            yield row


def _values(file: Path, text: TextIO) -> Iterator[Any]:
    """Yield the JSON values of a file that has one array, or a value in each line."""
    is_first = True
    for number, line in enumerate(text, 1):
        if is_first and line.lstrip().startswith("["):
            yield from _parse(file, line + text.read(), number)
        elif line.strip():
            is_first = False
            yield _parse(file, line.rstrip(), number)


def _parse(file: Path, text: str, first_line: int) -> Any:
    """Parse JSON that begins in line `first_line` of a file, with None for NaN and Infinity; errors name the line."""
    try:
        return json.loads(text, parse_constant=lambda _: None)
    except json.JSONDecodeError as error:
        problem = f"line {first_line + error.lineno - 1}: {error.msg}"
    except (ValueError, RecursionError) as error:
        problem = f"line {first_line}: {error}"
    raise ConfigError("data.path", str(file), f"cannot be read as json: {problem}")
