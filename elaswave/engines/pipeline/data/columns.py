"""Reads rows from files of any format that `data.source = "datasets"` accepts, a few at a time."""

from collections.abc import Callable, Collection, Iterator, Mapping
from enum import StrEnum
from functools import partial
from importlib import import_module
from itertools import accumulate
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
DOCUMENT_START = -101  # stands for the label of a token with which a document begins; it is not trained either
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
DEFAULT_COLUMNS = ("text", "messages", "conversations", "input_ids")
"""The first that the data have is trained, unless `data.column` names another, or others say what to train."""
PROMPT, COMPLETION = "prompt", "completion"
MASK_COLUMNS = ("assistant_masks", "completion_mask")
MARKING_COLUMNS = ("labels", *MASK_COLUMNS, "position_ids", "seq_lengths")  # these belong to `input_ids`
FURTHER_COLUMNS = ("attention_mask", "chat_template_kwargs", "tools", *MARKING_COLUMNS)


class Kind(StrEnum):
    """What a row holds."""

    TEXT = "a text"
    COMPLETION = "a prompt and its completion"
    IDS = "token ids"
    LABELED = "token ids with labels"
    CHAT = "a chat"


class Row(NamedTuple):
    """The value in `column` of the row with this `number`, from 1, and the row's other columns that have a meaning.

    Attributes:
        has_prompt: whether the value is the completion of the row's prompt.
    """

    file: Path
    number: int
    column: str
    value: Any
    columns: Mapping[str, Any]
    has_prompt: bool = False

    @property
    def prompt(self) -> Any:
        return self.columns.get(PROMPT) if self.has_prompt else None

    def refuse(self, why: str) -> ConfigError:
        return ConfigError("data.column", self.column, f"in {self.file.name}, row {self.number} {why}")

    def kind(self) -> Kind:
        """Return what the row holds; raise ConfigError if it can't be trained on."""
        if self.value is None:
            raise self.refuse("has no value there; remove the row or fill it")
        is_list = isinstance(self.value, list)
        first = self.value[0] if is_list else self.value
        marking = _marking_columns(self.columns)
        if type(first) is int and not self.has_prompt:
            return Kind.LABELED if is_list and marking else Kind.IDS
        if not isinstance(first, dict if is_list else str):
            raise self.refuse(f"holds {self.value!r:.40}; name a column of texts, of token ids or of chats")
        if self.has_prompt and type(self.prompt) is not type(self.value):
            raise self.refuse(f"has {self.prompt!r:.40} as its prompt; give two texts, or two lists of messages")
        # Other labels beside a text are those of a classification.
        if unused := [name for name in marking if name != "labels" or IGNORED in self.columns[name]]:
            raise self.refuse(f"has {unused[0]}, which applies only to token ids; train input_ids, or remove it")
        if not is_list and self.column in DEFAULT_COLUMNS[1:] and self.value.startswith("["):
            raise self.refuse("has a list that was saved as a text; save the rows as JSON lines or Parquet")
        return Kind.CHAT if is_list else Kind.COMPLETION if self.has_prompt else Kind.TEXT

    def ids(self, column: str = "") -> np.ndarray:
        """Return the row's token ids, or their values in another column; without padding that its mask marks."""
        values = np.atleast_1d(self.columns[column] if column else self.value)
        mask = self.columns.get("attention_mask")
        if len(values) != np.size(self.value) or (mask is not None and np.shape(mask) != values.shape):
            raise self.refuse(f"needs a value of {column or 'input_ids'}, and of any attention_mask, for each token")
        are_ids = values.dtype.kind in ("ib" if column else "i") and values.ndim == 1 and values.max() <= TOKEN_MAX
        if not are_ids or ((values < 0) & (values != (IGNORED if column == "labels" else 0))).any():
            raise self.refuse(f"has other values than token ids{f' and {IGNORED} in {column}' * bool(column)}")
        return values if mask is None else values[np.asarray(mask, bool)]

    def labeled(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the row's token ids, and labels that obey all of its `MARKING_COLUMNS`."""
        tokens = self.ids()
        marking = _marking_columns(self.columns)
        labels = self.ids("labels") if "labels" in marking else tokens
        for name in filter(marking.__contains__, MASK_COLUMNS):
            labels = np.where(self.ids(name), labels, IGNORED)
        labels = labels.astype(np.int64)
        labels[self._later_documents(marking, len(tokens))] = DOCUMENT_START
        return tokens, labels

    def _later_documents(self, marking: Collection[str], length: int) -> list[int]:
        """Return where the second and later documents of a packed row begin."""
        starts: list[int] = []
        if self.columns.get("attention_mask") is not None:  # some packers number the documents there
            starts += (np.flatnonzero(np.diff(self.ids("attention_mask"))) + 1).tolist()
        if "position_ids" in marking:
            positions = self.ids("position_ids")
            breaks = np.flatnonzero(np.diff(positions, prepend=-1) != 1)
            if positions[breaks].any():
                raise self.refuse("has position_ids that don't count from 0 in each document; correct or remove them")
            starts += breaks[breaks > 0].tolist()
        if "seq_lengths" in marking:
            lengths = self.columns["seq_lengths"]
            if not all(type(size) is int and size > 0 for size in lengths) or sum(lengths) != length:
                raise self.refuse(f"has seq_lengths that don't divide its {length} tokens; correct them")
            starts += accumulate(lengths[:-1])
        return starts


def _marking_columns(values: Mapping[str, Any]) -> list[str]:
    return [name for name in MARKING_COLUMNS if isinstance(values.get(name), list)]


def format_of(file: Path) -> str:
    """Return the format that a file's name tells, also if it is compressed; empty for an unknown one."""
    name = file.with_suffix("") if file.suffix.lower() in COMPRESSIONS else file
    return FORMATS.get(name.suffix.lower(), "")


def encoding_of(data: Data) -> str:
    return "" if data.encoding == BINARY else data.encoding


def rows_of(file: Path, data: Data) -> Iterator[Row]:
    """Yield the rows of a file, without those that are an empty list."""
    column = ""
    has_prompt = False
    for number, values in enumerate(_columns_by_row(file, data), 1):
        if not column:
            column = _find_column(values, data.column, is_marked=bool(_marking_columns(values)))
            has_prompt = column == COMPLETION and data.column == DEFAULT_COLUMNS[0]
        if values.get(column) != []:
            yield Row(file, number, column, values.get(column), values, has_prompt)


def _columns_by_row(file: Path, data: Data) -> Iterator[Mapping[str, Any]]:
    """Yield the values of each row of a file, by the names of their columns."""
    file_format = format_of(file)
    read = partial(open_text, file, encoding_of(data))
    if file_format == "csv":
        yield from _table_rows(partial(TableColumn, read, str(file)), data.column)
    elif file_format == "json":
        with read() as text:
            yield from json_rows(file, text)
    elif file_format == "text":
        with read() as text:
            yield from ({"text": line.removesuffix("\n")} for line in text)
    else:
        yield from _arrow_rows(file, data.column)


def _table_rows(column_of: Callable[[str], TableColumn], column: str) -> Iterator[Mapping[str, Any]]:
    """Return the rows of a CSV file, with one column or with prompts and completions."""
    if column == DEFAULT_COLUMNS[0] and column_of(PROMPT).exists() and column_of(COMPLETION).exists():
        pairs = zip(column_of(PROMPT).values(), column_of(COMPLETION).values(), strict=True)
        return ({PROMPT: prompt, COMPLETION: completion} for prompt, completion in pairs)
    convert: type = int if contain_token_ids([column_of(column)]) else str
    return ({column: convert(value)} for value in column_of(column).values())


def _arrow_rows(file: Path, column: str) -> Iterator[Mapping[str, Any]]:
    """Yield the rows of a file of Parquet or Arrow. Columns without a meaning, such as images, stay unread."""
    datasets = import_optional("datasets", "data.source", "datasets")
    is_parquet = format_of(file) == "parquet"
    reader = import_module("pyarrow.parquet").ParquetFile if is_parquet else import_module("pyarrow.ipc").open_stream
    with file.open("rb") as opened, reader(opened) as table:
        features = datasets.Features.from_arrow_schema(table.schema_arrow if is_parquet else table.schema)
        # The first row tells whether labels are those of tokens.
        chosen = {_find_column(features, column, is_marked=x) for x in (False, bool(features.keys() & MARKING_COLUMNS))}
        names = list(chosen | features.keys() & {*FURTHER_COLUMNS, PROMPT, COMPLETION})
        for batch in table.iter_batches(ROWS_READ, columns=names) if is_parquet else table:
            values = features.decode_batch(batch.select(names).to_pydict())
            yield from (dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True))


def _find_column(names: Collection[str], wanted: str, *, is_marked: bool) -> str:
    """Return the name of the column to train on, which may differ from `wanted` in case and spaces.

    Args:
        is_marked: whether the rows have one of `MARKING_COLUMNS`.
    """
    if wanted == DEFAULT_COLUMNS[0] and is_marked and "input_ids" in names:
        return "input_ids"
    if wanted == DEFAULT_COLUMNS[0] and PROMPT in names and COMPLETION in names:
        return COMPLETION
    for candidate in DEFAULT_COLUMNS if wanted == DEFAULT_COLUMNS[0] else (wanted,):
        if similar := [name for name in names if normalized_name(name) == normalized_name(candidate)]:
            return candidate if candidate in similar else similar[0]
    raise ConfigError("data.column", wanted, f"use one of {', '.join(names)}")
