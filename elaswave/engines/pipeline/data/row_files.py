"""Reads the rows of files of any format that `data.source = "datasets"` accepts, a few at a time."""

import ast
import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any

from elaswave.base.plugins import import_optional
from elaswave.base.spelling import normalized_name
from elaswave.config import Data
from elaswave.config.suffixes import format_of, is_table, suffix_of
from elaswave.config.training import BINARY
from elaswave.engines.pipeline.data.columns import (
    DEFAULT_COLUMNS,
    INSTRUCTION,
    MARKING_COLUMNS,
    PROMPT,
    Row,
    layout_of,
    marking_columns,
)
from elaswave.engines.pipeline.data.delimited import Table, are_token_ids
from elaswave.engines.pipeline.data.json_rows import json_rows
from elaswave.engines.pipeline.data.text_files import open_text
from elaswave.errors import ConfigError

ROWS_READ = 256
SAVED_CHAT = re.compile(r"""\s*\[\s*\{(?=.*?["'](role|from)["']\s*:)(?=.*?["'](content|value)["']\s*:)""", re.I | re.S)
"""The start of a chat that a table holds as a text."""
LIST_COLUMNS = (*DEFAULT_COLUMNS[1:], *MARKING_COLUMNS, "attention_mask", "chat_template_kwargs", "history")


def encoding_of(data: Data) -> str:
    """Return the encoding in which to read texts; empty, so that it is detected, if the config asks for raw bytes."""
    return "" if data.encoding == BINARY else data.encoding


def has_rows(file: Path, data: Data) -> bool:
    """Return whether a file among texts is a table with something to train, unlike a project's `package.json`."""
    with contextlib.suppress(ConfigError):
        return is_table(file) and data.encoding != BINARY and next(rows_of(file, data), None) is not None
    return False


def rows_of(file: Path, data: Data) -> Iterator[Row]:
    """Yield the rows of a file, without those that are an empty list and have no prompt."""
    are_chats_saved = None  # whether chats are saved as strings; only the first row tells, as texts may quote one
    for number, given in enumerate(_columns_by_row(file, data), 1):
        layout = layout_of(tuple(given), data.column, is_marked=bool(marking_columns(given)))
        if layout is None:
            raise _no_such_column(data, f"in {file}, row {number}", list(given), "correct or remove the row")
        columns = {meaning: given[name] for meaning, name in layout.further.items()}
        row = Row(file, number, layout.column, given[layout.column], columns, layout.has_prompt)
        if are_chats_saved is None:
            are_chats_saved = all(SAVED_CHAT.match(str(text)) for text in [row.value, *[row.prompt] * row.has_prompt])
        if isinstance(row.value, str) and (are_chats_saved or layout.expects_lists):
            row = _parse_saved_lists(row)
        if row.value != [] or row.prompt:
            yield row.as_instructed() if INSTRUCTION in columns else row


def _no_such_column(data: Data, where: str, names: Sequence[str], remedy: str) -> ConfigError:
    why = f"{where} has no such column; " + f"use one of {', '.join(names)}; or " * bool(names) + remedy
    return ConfigError("data.column", data.column, why)


def _parse_saved_lists(row: Row) -> Row:
    """Return a row whose lists and dicts, which a table has saved as JSON or by Python's `str`, are parsed again."""

    def parsed(name: str, text: object) -> Any:
        if not isinstance(text, str) or not text.lstrip().startswith(("[", "{")):
            return text
        for parse in (json.loads, ast.literal_eval):
            with contextlib.suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                return parse(text.strip())
        raise row.refuse(f"has a list that was saved as a text in {name}, and is no JSON; save the rows as JSON lines")

    columns = {name: parsed(name, x) if name in (*LIST_COLUMNS, PROMPT) else x for name, x in row.columns.items()}
    return row._replace(value=row.value if INSTRUCTION in columns else parsed(row.column, row.value), columns=columns)


def _columns_by_row(file: Path, data: Data) -> Iterator[Mapping[str, Any]]:
    """Yield the values of each row of a file, by the names of their columns."""
    file_format = format_of(file)
    read = partial(open_text, file, encoding_of(data))
    if file_format == "csv":
        wanted = (*DEFAULT_COLUMNS, PROMPT, INSTRUCTION) if data.column == DEFAULT_COLUMNS[0] else (data.column,)
        separator = "\t" if suffix_of(file) == ".tsv" else ","
        yield from _table_rows(Table(read, str(file), set(map(normalized_name, wanted)), separator), data)
    elif file_format == "json":
        with read() as text:
            yield from json_rows(file, text)
    elif file_format == "text":
        with read() as text:
            yield from ({"text": line.removesuffix("\n")} for line in text)
    else:
        yield from _arrow_rows(file, data)


def _table_rows(table: Table, data: Data) -> Iterator[Mapping[str, Any]]:
    """Yield the rows of a CSV file. An empty cell is a missing value, and a column of whole numbers has token ids."""
    rows = table.rows()
    header = [name.strip() for name in next(rows, (0, []))[1]]
    if not header:
        return
    layout = layout_of(tuple(header), data.column, is_marked=any(name in MARKING_COLUMNS for name in header))
    if layout is None:
        names = list(filter(None, header))
        raise _no_such_column(data, f"the header of {table.name}", names, "delete the lines above the header")
    positions = {name: header.index(name) for name in (layout.column, *layout.further.values())}
    if twice := next((name for name in positions if header.count(name) > 1), ""):
        why = f"in {table.name}, {header.count(twice)} columns have this name; rename all but one"
        raise ConfigError("data.column", twice, why)

    def values_in(cells: Sequence[str]) -> dict[str, Any]:
        return {name: cells[n] if n < len(cells) and cells[n].strip() else None for name, n in positions.items()}

    column_values = filter(None, (values_in(cells)[layout.column] for _, cells in islice(table.rows(), 1, None)))
    has_ids = layout.further.keys().isdisjoint((PROMPT, INSTRUCTION)) and are_token_ids(column_values, layout.column)
    needed = [layout.further[PROMPT], layout.column] if layout.has_prompt else [layout.column]
    for number, (line, cells) in enumerate(rows, 1):
        row = values_in(cells)
        for name in needed:
            if row[name] is None:
                why = f"in {table.name}, row {number} (line {line}) has no value there; remove the row or fill it"
                raise ConfigError("data.column", name, why)
        yield row | {layout.column: int(row[layout.column])} if has_ids else row


def _arrow_rows(file: Path, data: Data) -> Iterator[Mapping[str, Any]]:
    """Yield the rows of a file of Parquet or Arrow. Columns without a meaning, such as images, stay unread."""
    datasets = import_optional("datasets", "data.source", "datasets")
    is_parquet = format_of(file) == "parquet"
    reader = import_module("pyarrow.parquet").ParquetFile if is_parquet else import_module("pyarrow.ipc").open_stream
    with file.open("rb") as opened, reader(opened) as table:
        features = datasets.Features.from_arrow_schema(table.schema_arrow if is_parquet else table.schema)
        # Only a row's values tell whether `labels` are per token, so the columns for both cases are read.
        layouts = [x for flag in (False, True) if (x := layout_of(tuple(features), data.column, is_marked=flag))]
        if not layouts:
            raise _no_such_column(data, str(file), list(features), "name other files")
        if features.keys().isdisjoint(MARKING_COLUMNS):
            del layouts[1:]
        names = list(dict.fromkeys(name for layout in layouts for name in (layout.column, *layout.further.values())))
        for batch in table.iter_batches(ROWS_READ, columns=names) if is_parquet else table:
            values = features.decode_batch(batch.select(names).to_pydict())
            yield from (dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True))
