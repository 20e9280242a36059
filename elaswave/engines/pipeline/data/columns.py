"""Reads `data.column` from files of any format that `data.source = "datasets"` accepts."""

from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from elaswave.base.encoding import is_plain_utf8
from elaswave.base.plugins import import_optional
from elaswave.base.spelling import normalized_name
from elaswave.config import Data
from elaswave.config.training import BINARY
from elaswave.engines.pipeline.data.delimited import TableColumn, contain_token_ids
from elaswave.engines.pipeline.data.json_rows import extract_column
from elaswave.engines.pipeline.data.text_files import read_text_file
from elaswave.errors import ConfigError

ROWS_READ = 1000
READERS = {
    ".csv": "csv",
    ".json": "json",
    ".jsonl": "json",
    ".ndjson": "json",
    ".parquet": "parquet",
    ".tsv": "csv",
    ".txt": "text",
}
"""File suffix -> format name in `datasets`."""
TEXT_TYPES = ("string", "large_string", "null")  # types that `datasets` gives columns of text, and empty columns


class UnreadableRows(ConfigError):
    """The package `datasets` can't read some files."""


def rows_of(path: Path, files: Sequence[Path], data: Data, scratch: Path) -> tuple[Iterator[Sequence[Any]], bool]:
    """Read `data.column` from tables or JSON files; return batches of its values, and whether they are token ids.

    Keep the folder `scratch` until all are read.
    """
    is_saved = (path / "dataset_info.json").exists()
    kinds = {"saved"} if is_saved else {READERS.get(file.suffix.lower(), "") for file in files}
    if len(kinds) != 1 or "" in kinds:
        why = f"name a folder of save_to_disk, or files of one kind of {', '.join(READERS)}"
        raise ConfigError("data.path", str(path), why)
    kind = kinds.pop()
    if kind in ("saved", "parquet"):
        return _rows_by_datasets(kind, path, files, data.column)
    readable = [_in_utf8(file, data.encoding, scratch / f"{number}-{file.name}") for number, file in enumerate(files)]
    if kind == "json":
        try:
            return _rows_by_datasets(kind, path, readable, data.column)
        except UnreadableRows:  # perhaps only for other columns, which have NaN, or values of several types
            extract = scratch / "column.jsonl"
            if not extract_column(zip(files, readable, strict=True), data.column, extract):
                raise
            return _rows_by_datasets(kind, path, [extract], data.column)
    if kind != "csv":
        return _rows_by_datasets(kind, path, readable, data.column)
    tables = [TableColumn(in_utf8, str(file), data.column) for in_utf8, file in zip(readable, files, strict=True)]
    is_tokenized = contain_token_ids(tables)
    values = (value for table in tables for value in table.values())
    cells = map(int, values) if is_tokenized else values
    return iter(lambda: list(islice(cells, ROWS_READ)), []), is_tokenized


def _rows_by_datasets(
    kind: str, path: Path, files: Sequence[Path], column: str
) -> tuple[Iterator[Sequence[Any]], bool]:
    """Read a column with the package `datasets`; return its batches, and whether its values are token ids."""
    datasets = import_optional("datasets", "data.source", "datasets")
    if kind == "saved":
        dataset = datasets.load_from_disk(path)
    else:
        try:
            dataset = datasets.load_dataset(kind, data_files=[str(file) for file in files], split="train")
        except (datasets.exceptions.DatasetGenerationError, ValueError, StopIteration) as error:
            empty = isinstance(error, StopIteration) or "corresponds to no data" in str(error)
            cause = "it has no rows" if empty else " ".join(str(error.__cause__ or error).split())
            raise UnreadableRows("data.path", str(path), f"cannot be read as {kind}: {cause[:300]}") from error
    if column not in dataset.column_names:
        column = next(
            (name for name in dataset.column_names if normalized_name(name) == normalized_name(column)), column
        )
    if column not in dataset.column_names:
        raise ConfigError("data.column", column, f"use one of {', '.join(dataset.column_names)}")
    is_tokenized = _has_token_ids(dataset, column)
    starts = range(0, len(dataset), ROWS_READ)
    return (_checked_rows(dataset[start : start + ROWS_READ][column], column, start) for start in starts), is_tokenized


def _in_utf8(file: Path, encoding: str, copy: Path) -> Path:
    """Return the file itself if it is plain UTF-8, else a converted copy: `datasets` would misread other encodings."""
    if encoding in ("", BINARY) and is_plain_utf8(file):
        return file
    copy.write_text(read_text_file(file, "" if encoding == BINARY else encoding), encoding="utf-8")
    return copy


def _has_token_ids(dataset: Any, column: str) -> bool:
    """Return whether a column holds token ids rather than texts; raise ConfigError if it holds neither."""
    kind = dataset.features[column]
    inner = getattr(kind, "feature", kind)
    dtype = getattr(inner, "dtype", "")
    if "int" in dtype:
        return True
    if inner is kind and (dtype in TEXT_TYPES or all(value is None for value in dataset[column])):
        return False
    texts = [name for name, kind in dataset.features.items() if getattr(kind, "dtype", "") in TEXT_TYPES]
    remedy = f"use one of {', '.join(texts)}" if texts else "name data with a column of texts or of token ids"
    raise ConfigError("data.column", column, f"holds {dtype or 'neither texts nor token ids'}; {remedy}")


def _checked_rows(rows: Sequence[Any], column: str, first: int) -> Sequence[Any]:
    """Return a batch of values, or raise ConfigError if one is missing; `first` rows precede the batch."""
    for number, row in enumerate(rows, first + 1):
        if row is None:
            raise ConfigError("data.column", column, f"row {number} has no value there; remove the row or fill it")
    return rows
