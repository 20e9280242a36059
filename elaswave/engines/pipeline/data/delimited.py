"""Reads a column of tables such as CSV, as people and spreadsheets save them.

No value is ever taken from another column: rows that don't fit the header are refused by name. Only empty cells to the
right of the table and empty rows are left out. pandas, and `datasets` on top of it, would shift the columns of a row
that is too long, and take a letter of a single column's name for the separator.
"""

import csv
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TextIO

from elaswave.base.spelling import normalized_name
from elaswave.errors import ConfigError

SEPARATORS = ",;\t|"  # separators between columns; spreadsheets don't use the comma in countries that write 0,5
CELL_MAX = 1 << 30
INTEGER = re.compile(r"\s*[+-]?\d+\s*")
NUMBER = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?\s*")
MISSING_MARKS = frozenset({"#N/A", "N/A", "NA", "NULL", "NaN", "None", "nan", "null"})
"""Texts that programs write into a column of numbers where a number is missing."""


@dataclass(frozen=True, slots=True)
class TableColumn:
    """A column of a table.

    Attributes:
        open: opens the table's text, with `\\n` as line ends.
        name: the name of the file, for messages.
        column: the column's title, matched without regard to case and outer spaces.
    """

    open: Callable[[], AbstractContextManager[TextIO]]
    name: str
    column: str

    def values(self) -> Iterator[str]:
        """Yield the column's value in each row below the header; raise ConfigError for a malformed row."""
        csv.field_size_limit(CELL_MAX)
        separator, is_spaced = self._find_separator()
        with self.open() as opened:
            rows = csv.reader(opened, delimiter=separator, skipinitialspace=is_spaced, strict=True)
            header = list[str]()
            position = 0
            number = 0
            try:
                for row in rows:
                    if not any(map(str.strip, row)) or (not header and _is_separator_hint("".join(row))):
                        continue
                    if not header:
                        header = row
                        position = self._position_in(row)
                        continue
                    number += 1
                    self._check_row(row, len(header), position, f"row {number} (line {rows.line_num})")
                    yield row[position]
            except csv.Error as error:
                why = f"line {rows.line_num}: {error}; put texts in quotes, and double the quotes within"
                raise ConfigError("data.path", self.name, why) from error

    def exists(self) -> bool:
        """Return whether the table has this column, with a value in its first row."""
        try:
            return next(self.values(), None) is not None
        except ConfigError:
            return False

    def _check_row(self, row: Sequence[str], width: int, position: int, where: str) -> None:
        """Raise ConfigError if a row has values beyond the header's `width`, or none at the column's `position`."""
        if any(map(str.strip, row[width:])):
            why = f"{where} has {len(row)} values for {width} columns; put texts with a separator in quotes"
            raise ConfigError("data.path", self.name, why)
        if len(row) <= position or not row[position].strip():
            raise ConfigError("data.column", self.column, f"{where} has no value there; remove the row or fill it")

    def _find_separator(self) -> tuple[str, bool]:
        """Return the table's separator, and whether spaces follow it.

        The separator is the one with which the first row contains the column's name.
        """
        with self.open() as opened:
            first = next((line for line in opened if line.strip(f"{SEPARATORS} \n")), "")
        if not first:
            raise ConfigError("data.path", self.name, "it has no rows")
        if _is_separator_hint(first):
            return first.strip("\n")[4:5] or SEPARATORS[0], False  # the character after "sep="
        for separator in SEPARATORS:
            names = _cells(first, separator)
            if normalized_name(self.column) in map(normalized_name, names):
                others = [name for name in names[1:] if name.strip()]
                return separator, bool(others) and all(name.startswith(" ") for name in others)
        raise self._no_such_column(_cells(first, max(SEPARATORS, key=first.count)))

    def _position_in(self, header: Sequence[str]) -> int:
        """Return the column's index in the header; among names that differ only in case, the exact one wins."""
        matches = [
            position for position, name in enumerate(header) if normalized_name(name) == normalized_name(self.column)
        ]
        matches = [position for position in matches if header[position].strip() == self.column.strip()] or matches
        if len(matches) > 1:
            raise ConfigError("data.column", self.column, f"{len(matches)} columns have this name; rename all but one")
        if not matches:
            raise self._no_such_column(header)
        return matches[0]

    def _no_such_column(self, header: Sequence[str]) -> ConfigError:
        names = ", ".join(name.strip() for name in header if name.strip())
        return ConfigError("data.column", self.column, f"use one of {names}; or delete the lines above the header")


def contain_token_ids(tables: Sequence[TableColumn]) -> bool:
    """Read all rows to check them; returns whether the column has whole numbers alone, which are token ids."""
    number = 0
    may_be_tokens = True
    may_be_numbers = True
    has_number = False
    for value in (value for table in tables for value in table.values()):
        number += 1
        if may_be_numbers:  # in most columns only until the first value
            is_number = NUMBER.fullmatch(value) is not None
            has_number |= is_number
            may_be_numbers = is_number or value.strip() in MISSING_MARKS
            may_be_tokens = may_be_tokens and INTEGER.fullmatch(value) is not None
    if not number:
        raise ConfigError("data.path", tables[0].name, "it has no rows")
    if may_be_numbers and has_number and not may_be_tokens:
        raise ConfigError("data.column", tables[0].column, "holds numbers; name a column of texts or of token ids")
    return may_be_numbers and may_be_tokens


def _cells(line: str, separator: str) -> list[str]:
    return next(csv.reader([line], delimiter=separator), [])


def _is_separator_hint(line: str) -> bool:
    """Return whether this is the line that Excel puts above a table to name its separator."""
    return line.strip().lower().startswith("sep=") and len(line.strip()) <= len("sep=;")
