"""Reads rows from files of any format that `data.source = "datasets"` accepts, a few at a time."""

from collections.abc import Collection, Iterator, Mapping
from enum import StrEnum
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from elaswave.base.plugins import import_optional
from elaswave.base.spelling import normalized_name
from elaswave.config import Data
from elaswave.config.training import BINARY
from elaswave.engines.pipeline.data.delimited import TableColumn, contain_token_ids
from elaswave.engines.pipeline.data.json_rows import json_rows
from elaswave.engines.pipeline.data.text_files import COMPRESSIONS, open_text
from elaswave.errors import ConfigError

IGNORED = -100  # a label that is not trained
TOKEN_MAX = (1 << 31) - 1
ROWS_READ = 256
FORMATS = {
    ".arrow": "arrow",
    ".csv": "csv",
    ".json": "json",
    ".jsonl": "json",
    ".ndjson": "json",
    ".parquet": "parquet",
    ".tsv": "csv",
    ".txt": "text",
}
DEFAULT_COLUMNS = ("text", "messages", "input_ids")  # the first that the data have, unless `data.column` names another
FURTHER_COLUMNS = ("attention_mask", "chat_template_kwargs", "labels", "tools")


class Kind(StrEnum):
    """What a row holds."""

    TEXT = "a text"
    IDS = "token ids"
    LABELED = "token ids with labels"
    CHAT = "a chat"


class Row(NamedTuple):
    """The value in `column` of the row with this `number`, from 1, and the row's other columns that have a meaning."""

    file: Path
    number: int
    column: str
    value: Any
    columns: Mapping[str, Any]

    def refuse(self, why: str) -> ConfigError:
        return ConfigError("data.column", self.column, f"in {self.file.name}, row {self.number} {why}")

    def kind(self) -> Kind:
        """Return what the row holds; raise ConfigError if it can't be trained on."""
        if self.value is None:
            raise self.refuse("has no value there; remove the row or fill it")
        if isinstance(self.value, str):
            if self.column in DEFAULT_COLUMNS[1:] and self.value.startswith("["):
                raise self.refuse("has a list that was saved as a text; save the rows as JSON lines or Parquet")
            return Kind.TEXT
        is_list = isinstance(self.value, list)
        if is_list and isinstance(self.value[0], dict):
            return Kind.CHAT
        if type(self.value[0] if is_list else self.value) is not int:
            raise self.refuse(f"holds {self.value!r:.40}; name a column of texts, of token ids or of chats")
        return Kind.LABELED if is_list and isinstance(self.columns.get("labels"), list) else Kind.IDS

    def ids(self, column: str = "") -> np.ndarray:
        """Return the row's token ids, or their values in another column; without padding that its mask marks."""
        values = np.atleast_1d(self.columns[column] if column else self.value)
        are_ids = values.dtype.kind == "i" and values.ndim == 1 and values.max() <= TOKEN_MAX
        if not are_ids or ((values < 0) & (values != (IGNORED if column else 0))).any():
            raise self.refuse(f"has other values than token ids{f' and {IGNORED} in {column}' * bool(column)}")
        mask = self.columns.get("attention_mask")
        if len(values) != np.size(self.value) or (mask is not None and np.shape(mask) != values.shape):
            raise self.refuse("needs a label, and a value of attention_mask if it has that column, for each token")
        return values if mask is None else values[np.asarray(mask, bool)]


def format_of(file: Path) -> str:
    """Return the format that a file's name tells, also if it is compressed; empty for an unknown one."""
    name = file.with_suffix("") if file.suffix.lower() in COMPRESSIONS else file
    return FORMATS.get(name.suffix.lower(), "")


def encoding_of(data: Data) -> str:
    return "" if data.encoding == BINARY else data.encoding


def rows_of(file: Path, data: Data) -> Iterator[Row]:
    """Yield the rows of a file, without those that are an empty list."""
    column = ""
    for number, values in enumerate(_columns_by_row(file, data), 1):
        column = column or _find_column(values, data.column)
        if values.get(column) != []:
            yield Row(file, number, column, values.get(column), values)


def _columns_by_row(file: Path, data: Data) -> Iterator[Mapping[str, Any]]:
    """Yield the values of each row of a file, by the names of their columns."""
    file_format = format_of(file)
    read = partial(open_text, file, encoding_of(data))
    if file_format == "csv":
        table = TableColumn(read, str(file), data.column)
        convert = int if contain_token_ids([table]) else str
        yield from ({data.column: convert(value)} for value in table.values())
    elif file_format == "json":
        with read() as text:
            yield from json_rows(file, text)
    elif file_format == "text":
        with read() as text:
            yield from ({"text": line.removesuffix("\n")} for line in text)
    else:
        yield from _arrow_rows(file, data.column)


def _arrow_rows(file: Path, column: str) -> Iterator[Mapping[str, Any]]:
    """Yield the rows of a file of Parquet or Arrow. Columns without a meaning, such as images, stay unread."""
    datasets = import_optional("datasets", "data.source", "datasets")
    is_parquet = format_of(file) == "parquet"
    reader = import_module("pyarrow.parquet").ParquetFile if is_parquet else import_module("pyarrow.ipc").open_stream
    with file.open("rb") as opened, reader(opened) as table:
        features = datasets.Features.from_arrow_schema(table.schema_arrow if is_parquet else table.schema)
        names = list({_find_column(features, column), *features.keys() & FURTHER_COLUMNS})
        for batch in table.iter_batches(ROWS_READ, columns=names) if is_parquet else table:
            values = features.decode_batch(batch.select(names).to_pydict())
            yield from (dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True))


def _find_column(names: Collection[str], wanted: str) -> str:
    """Return the name of the column to train on, which may differ from `wanted` in case and spaces."""
    for candidate in DEFAULT_COLUMNS if wanted == DEFAULT_COLUMNS[0] else (wanted,):
        if similar := [name for name in names if normalized_name(name) == normalized_name(candidate)]:
            return candidate if candidate in similar else similar[0]
    raise ConfigError("data.column", wanted, f"use one of {', '.join(names)}")
