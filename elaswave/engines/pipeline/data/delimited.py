"""Reads tables such as CSV, as people and spreadsheets save them.

No value is ever taken from another column or row: rows that don't fit the header are refused by name. Only empty cells
to the right of the table and empty rows are left out. pandas, and `datasets` on top of it, would shift the columns of a
row that is too long, and take a letter of a single column's name for the separator.
"""

import csv
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TextIO

from elaswave.base.spelling import normalized_name
from elaswave.errors import ConfigError

SEPARATORS = ",;\t|"  # separators between columns; spreadsheets don't use the comma in countries that write 0,5
CELL_MAX = 1 << 30
QUOTED = re.compile(r'"(?:[^"]|"")*+"')
INTEGER = re.compile(r"\s*[+-]?\d+\s*")
NUMBER = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?\s*")
MISSING_MARKS = frozenset({"#N/A", "N/A", "NA", "NULL", "NaN", "None", "nan", "null"})
"""Texts that programs write into a column of numbers where a number is missing."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table with a header.

    Attributes:
        open: opens the table's text, with `\\n` as line ends.
        name: the name of the file, for messages.
        wanted: titles in lower case, one of which the header should have.
        usual_separator: that of a table with a single column.
    """

    open: Callable[[], AbstractContextManager[TextIO]]
    name: str
    wanted: Collection[str]
    usual_separator: str = ","

    def rows(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the last line and the cells of each row, the header first; raise ConfigError for a malformed one."""
        csv.field_size_limit(CELL_MAX)
        separator, is_spaced = self._find_separator()
        quoting = csv.QUOTE_NONE if separator == "\t" and self._has_plain_quotes() else csv.QUOTE_MINIMAL
        with self.open() as opened:
            rows = csv.reader(opened, delimiter=separator, skipinitialspace=is_spaced, quoting=quoting, strict=True)
            width = number = 0
            try:
                for row in rows:
                    if not any(map(str.strip, row)) or (not width and _is_separator_hint("".join(row))):
                        continue
                    width = width or len(row)
                    if problem := _problem_of(row, width, separator):
                        raise ConfigError("data.path", self.name, f"row {number} (line {rows.line_num}) {problem}")
                    yield rows.line_num, row
                    number += 1
            except csv.Error as error:
                why = f"line {rows.line_num}: {error}; put texts in quotes, and double the quotes within"
                raise ConfigError("data.path", self.name, why) from error

    def _find_separator(self) -> tuple[str, bool]:
        """Return the table's separator, and whether spaces follow it.

        The separator is the one with which the first row has a wanted title, or else its most frequent one.
        """
        with self.open() as opened:
            first = next((line for line in opened if line.strip(f"{SEPARATORS} \n")), "")
        if _is_separator_hint(first):
            return first.strip("\n")[4:5] or SEPARATORS[0], False  # the character after "sep="
        for separator in self.usual_separator + SEPARATORS:
            names = next(csv.reader([first], delimiter=separator), [])
            if any(normalized_name(name) in self.wanted for name in names):
                others = [name for name in names[1:] if name.strip()]
                return separator, bool(others) and all(name.startswith(" ") for name in others)
        return max(SEPARATORS, key=first.count), False

    def _has_plain_quotes(self) -> bool:
        """Return whether the quotes in a TSV file are ordinary characters, not CSV-style quoting.

        They are if each line is a whole row, and some cell begins with a quote that doesn't enclose it.
        """
        width = 0
        is_plain = False
        with self.open() as opened:
            for line in filter(str.strip, opened):
                cells = line.rstrip("\n").rstrip("\t" * bool(width)).split("\t")
                width = width or len(cells)
                if width == 1 or line.count("\t") < width - 1 or len(cells) > width:
                    return False
                if not is_plain and '"' in line:
                    is_plain = any(cell.startswith('"') and not QUOTED.fullmatch(cell) for cell in cells)
        return is_plain


def _problem_of(row: Sequence[str], width: int, separator: str) -> str:
    """Return why a row doesn't fit a header of this width; empty if it does."""
    if any(map(str.strip, row[width:])):
        return f"has {len(row)} values for {width} columns; put texts with a separator in quotes"
    lines = "\t".join(row).split("\n") if separator == "\t" else []
    if len(lines) > 1 and all(line[:1].strip() and line.count("\t") >= width - 1 for line in lines):
        return f"may be {len(lines)} rows that quotes have joined; save the table as CSV or as JSON lines"
    return ""


def are_token_ids(values: Iterable[str], column: str) -> bool:
    """Return whether the values of a column are whole numbers alone; raise ConfigError if they are other numbers."""
    are_integers = True
    has_number = False
    for value in values:
        if NUMBER.fullmatch(value):
            has_number = True
        elif value.strip() not in MISSING_MARKS:  # in most columns the first value
            return False
        are_integers = are_integers and INTEGER.fullmatch(value) is not None
    if has_number and not are_integers:
        raise ConfigError("data.column", column, "holds numbers; name a column of texts or of token ids")
    return has_number


def _is_separator_hint(line: str) -> bool:
    """Return whether this is the line that Excel puts above a table to name its separator."""
    return line.strip().lower().startswith("sep=") and len(line.strip()) <= len("sep=;")
