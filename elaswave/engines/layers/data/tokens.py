"""Read texts of any source and encoding as one array of tokens; without torch, so that the CLI can check them first."""

import contextlib
import csv
import hashlib
import os
import re
import sysconfig
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from elaswave.base.bundled import path_or_bundled
from elaswave.base.clock import Deadline
from elaswave.base.encoding import detect, is_plain_utf8, read_text
from elaswave.base.file_lock import locked
from elaswave.base.files import write_file
from elaswave.base.spelling import normalized_name
from elaswave.config import Config, Data
from elaswave.config.training import BINARY
from elaswave.engines.layers.data.json_rows import extract_column
from elaswave.engines.layers.models import hub
from elaswave.errors import ConfigError

SKIPPED_NAMED_MAX = 5
SNIFFED_BYTES = 4096  # bytes to read of each file to see whether it is text
READ_SIZE = 1 << 20  # bytes or characters to read at once
CONTROLS = bytes(set(range(32)) - set(b"\t\n\v\f\r\x1b"))  # control characters that texts don't contain
WRAPPER_SIGNATURES = {
    b"%PDF-": "a PDF",
    b"PK\x03\x04": "a zip archive, as .docx and .xlsx are",
    b"\x1f\x8b": "compressed by gzip",
    b"BZh": "compressed by bzip2",
    b"\xfd7zXZ\x00": "compressed by xz",
    b"\x28\xb5\x2f\xfd": "compressed by zstd",
}
"""First bytes of file formats that wrap text."""


@dataclass(frozen=True, slots=True)
class Texts:
    texts: tuple[Path, ...]
    skipped: tuple[tuple[Path, str], ...]

    def summary(self, folder: Path) -> str:
        listed = ", ".join(f"{file.relative_to(folder)} ({why})" for file, why in self.skipped[:SKIPPED_NAMED_MAX])
        more = f", and {len(self.skipped) - SKIPPED_NAMED_MAX} more" if len(self.skipped) > SKIPPED_NAMED_MAX else ""
        return f"{len(self.texts)} texts; skipped: {listed or 'nothing'}{more}"


def find_texts(path: Path) -> Texts:
    """Find the text files below a folder, without hidden ones; for a file, the file itself."""
    if not path.is_dir():
        return Texts((path,), ())
    texts = []
    skipped = []
    for file in sorted(path.rglob("*")):
        if not file.is_file():
            continue
        if is_hidden(file, path):
            skipped.append((file, "hidden"))
        elif wrapping := wrapper_format(file):
            skipped.append((file, wrapping))
        elif is_text(file):
            texts.append(file)
        else:
            skipped.append((file, "not a text"))
    return Texts(tuple(texts), tuple(skipped))


def is_hidden(file: Path, folder: Path) -> bool:
    """Return whether a file, or a folder on the way to it, is hidden or belongs to Python's cache."""
    return any(part.startswith(".") or part == "__pycache__" for part in file.relative_to(folder).parts)


def wrapper_format(file: Path) -> str:
    """Return the name of the format if the file wraps text (PDF, zip, ...), else an empty string."""
    with file.open("rb") as opened:
        start = opened.read(SNIFFED_BYTES)
    return next((name for signature, name in WRAPPER_SIGNATURES.items() if start.startswith(signature)), "")


def is_text(file: Path) -> bool:
    """Return whether a file begins like a text: in another known encoding than UTF-8, or without control characters."""
    with file.open("rb") as opened:
        start = opened.read(SNIFFED_BYTES)
    return detect(start)[1] != "utf-8" or not any(byte in CONTROLS for byte in start)


def as_bytes(file: Path, encoding: str = "") -> Iterator[bytes]:
    """Yield a file's bytes to train on, in pieces: a text as UTF-8, anything else unchanged.

    Raises as `read_text_file` does.
    """
    if encoding == BINARY or not (encoding or wrapper_format(file) or is_text(file)):
        with file.open("rb") as opened:
            yield from iter(partial(opened.read, READ_SIZE), b"")
    elif not encoding and is_plain_utf8(file):
        with file.open(encoding="utf-8") as opened:  # with any line ends
            yield from map(str.encode, iter(partial(opened.read, READ_SIZE), ""))
    else:
        yield read_text_file(file, encoding).encode()


def read_text_file(file: Path, encoding: str = "") -> str:
    if wrapping := wrapper_format(file):
        raise ConfigError("data.path", str(file), f"is {wrapping}; unpack it, or save its text")
    try:
        return read_text(file, encoding)
    except ValueError as error:
        why = str(error) if encoding else f"{error}; or name its encoding, such as --data.encoding=cp1252"
        raise ConfigError("data.path", str(file), why) from error


# Columns of tables such as CSV, as people and spreadsheets save them. No value is ever taken from another column: rows
# that don't fit the header are refused by name. Only empty cells to the right of the table and empty rows are left out.

SEPARATORS = ",;\t|"  # separators between columns; spreadsheets don't use the comma in countries that write 0,5
CELL_MAX = 1 << 30
HEADER_SEARCH_LINES = 20  # first lines in which the header is searched
INTEGER = re.compile(r"\s*[+-]?\d+\s*")
NUMBER = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?\s*")
MISSING_MARKS = frozenset({"#N/A", "N/A", "NA", "NULL", "NaN", "None", "nan", "null"})
"""Texts that programs write into a column of numbers where a number is missing."""


@dataclass(frozen=True, slots=True)
class TableColumn:
    """A column of a table in UTF-8, with any line ends.

    Attributes:
        name: the name of the user's file, for messages; `file` may be a converted copy.
        column: the column's title, matched without regard to case and outer spaces.
    """

    file: Path
    name: str
    column: str

    def values(self) -> Iterator[str]:
        """Yield the column's value in each row below the header; raise ConfigError for a malformed row."""
        csv.field_size_limit(CELL_MAX)
        separator, is_spaced = self._find_separator()
        with self.file.open(encoding="utf-8") as opened:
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

    def _check_row(self, row: Sequence[str], width: int, position: int, where: str) -> None:
        """Raise ConfigError if a row has values beyond the header's `width`, or none at the column's `position`."""
        if any(map(str.strip, row[width:])):
            why = f"{where} has {len(row)} values for {width} columns; put texts with a separator in quotes"
            raise ConfigError("data.path", self.name, why)
        if len(row) <= position or not row[position].strip():
            raise ConfigError("data.column", self.column, f"{where} has no value there; remove the row or fill it")

    def _find_separator(self) -> tuple[str, bool]:
        """Return the table's separator, and whether spaces follow it.

        The separator is the one with which one of the first lines contains the column's name.
        """
        with self.file.open(encoding="utf-8") as opened:
            lines = [opened.readline(CELL_MAX) for _ in range(HEADER_SEARCH_LINES)]
        filled = [line for line in lines if line.strip(f"{SEPARATORS} \n")]
        if not filled:
            raise ConfigError("data.path", self.name, "it has no rows")
        if _is_separator_hint(filled[0]):
            return filled[0].strip("\n")[4:5] or SEPARATORS[0], False  # the character after "sep="
        for line in filled:
            for separator in SEPARATORS:
                names = _cells(line, separator)
                if normalized_name(self.column) not in map(normalized_name, names):
                    continue
                if line is not filled[0]:
                    why = f"the header seems to be in line {lines.index(line) + 1}; delete the lines above it"
                    raise ConfigError("data.path", self.name, why)
                others = [name for name in names[1:] if name.strip()]
                return separator, bool(others) and all(name.startswith(" ") for name in others)
        raise self._no_such_column(_cells(filled[0], max(SEPARATORS, key=filled[0].count)))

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
        return ConfigError("data.column", self.column, f"use one of {names}")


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
    try:
        import datasets
    except ImportError as error:
        why = "needs the package: pip install '.[hf]' in ElasWave's clone"
        raise ConfigError("data.source", "datasets", why) from error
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


CACHE_VARIABLE = "XDG_CACHE_HOME"
TOKENIZING_S = 7 * 24 * 3600.0
CACHE_FORMAT = 4  # version of the files in the cache; raise it to have them made again


def cached_tokens(data: Data, source: str, path: Path, files: Sequence[Path]) -> np.ndarray:
    """Return all tokens of some files, mapped from this user's cache, where they are written if they are missing.

    `source` is `text`, for one text per file, or `datasets`.
    """
    tokenizer = _load_tokenizer(data.tokenizer)
    dtype = _token_dtype(tokenizer)
    folder = _cache_folder()
    key = _cache_key(data, source, files)
    why_late = f"another worker has not finished tokenizing {path}"
    lock = locked(folder / f"{key}.lock", Deadline(TOKENIZING_S), why_late)  # one makes the file, the others wait
    with lock, tempfile.TemporaryDirectory(dir=folder) as scratch:
        for cached_dtype in (np.uint8, np.uint16, np.uint32):
            if (cached := folder / f"{key}.{np.dtype(cached_dtype).name}").exists():
                return _mapped(cached, np.dtype(cached_dtype))
        if source == "datasets":
            rows, is_tokenized = rows_of(path, files, data, Path(scratch))
            dtype = np.dtype(np.uint32) if is_tokenized else dtype
            encode = iter if is_tokenized else _encoder(tokenizer)
        elif tokenizer is None:
            rows = [joined_bytes(files, data.encoding)]
            encode = partial(map, partial(np.frombuffer, dtype=np.uint8))
        else:
            rows = ([read_text_file(file, data.encoding)] for file in files)
            encode = _encoder(tokenizer)
        cached = folder / f"{key}.{dtype.name}"
        _write_cache_file(cached, dtype, (tokens for texts in rows for tokens in encode(texts)))
        return _mapped(cached, dtype)


def _token_dtype(tokenizer: Any) -> np.dtype:
    if tokenizer is None:
        return np.dtype(np.uint8)
    return np.dtype(np.uint32 if tokenizer.get_vocab_size() > 1 << 16 else np.uint16)


def _mapped(cached: Path, dtype: np.dtype) -> np.ndarray:
    return np.memmap(cached, dtype, mode="r") if cached.stat().st_size else np.empty(0, dtype)


def _cache_folder() -> Path:
    try:
        folder = Path(os.environ.get(CACHE_VARIABLE) or Path.home() / ".cache") / "elaswave" / "tokens"
        folder.mkdir(parents=True, exist_ok=True)
    except (OSError, RuntimeError) as error:  # RuntimeError: there is no home directory
        why = f"{error}; name a folder that can be written"
        raise ConfigError(CACHE_VARIABLE, os.environ.get(CACHE_VARIABLE, ""), why) from error
    return folder


def _write_cache_file(cached: Path, dtype: np.dtype, texts: Iterator[Any]) -> None:
    """Write a file of tokens; `cached` exists only once the file is complete."""

    def write_tokens(hidden: Path) -> None:
        with hidden.open("wb") as file:
            for tokens in texts:
                file.write(np.asarray(tokens, dtype).tobytes())

    write_file(cached, write_tokens)


def _load_tokenizer(path: str) -> Any:
    if not path:
        return None
    try:
        from tokenizers import Tokenizer
    except ImportError as error:
        why = "needs a package: pip install '.[hf]' in ElasWave's clone"
        raise ConfigError("data.tokenizer", path, why) from error
    try:
        tokenizer = Tokenizer.from_str(read_text(Path(path)))
    except Exception as error:  # the package has no class of its own for errors
        raise ConfigError("data.tokenizer", path, f"cannot be read: {error}") from error
    tokenizer.no_truncation()  # transformers saves these settings of its last call; they would cut texts
    tokenizer.no_padding()
    return tokenizer


def joined_bytes(files: Sequence[Path], encoding: str) -> Iterator[bytes]:
    """Yield the bytes of text files in pieces, with a line end between two files."""
    for number, file in enumerate(files):
        if number:
            yield b"\n"
        yield from as_bytes(file, encoding)


def _encoder(tokenizer: Any) -> Callable[[Any], Iterator[Any]]:
    """Return a function from texts to the tokens of each; without a tokenizer, its bytes and a line end."""
    if tokenizer is None:
        return lambda texts: ([*text.encode(), ord("\n")] for text in texts)
    return lambda texts: (encoded.ids for encoded in tokenizer.encode_batch_fast(list(texts)))


def _cache_key(data: Data, source: str, files: Sequence[Path]) -> str:
    """Return the name of the cache file, which depends on the settings and on the current state of the files."""
    digest = hashlib.sha256(f"{CACHE_FORMAT} {source} {data.column} {data.encoding}".encode())
    if data.tokenizer:
        digest.update(Path(data.tokenizer).read_bytes())
    for file in files:
        state = file.stat()
        digest.update(f"{file.resolve()} {state.st_size} {state.st_mtime_ns}".encode())
    return digest.hexdigest()[:24]


STDLIB_BYTES_MAX = 4 << 20
HELD_BYTES_MAX = 16 << 20  # each process holds texts up to this size; larger ones are mapped from a file that all share
SCAN_TOKENS = 1 << 22  # tokens to check before the run; the others are checked when they are used


def uses_model_tokenizer(config: Config) -> bool:
    return config.model.name == "transformers" and config.data.tokenizer == config.model.path


def tokens_of_task(config: Config, source: str, path: str) -> np.ndarray:
    """Open the tokens of one task of a completed config."""
    data = config.data
    if uses_model_tokenizer(config):
        data = data.model_copy(update={"tokenizer": str(hub.tokenizer_of(config.model))})
        if source == "stdlib":
            return cached_tokens(data, "text", Path(source), _stdlib_files())
    return open_tokens(source, path_or_bundled(path), data)


def _stdlib_files() -> list[Path]:
    return sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))


def open_tokens(source: str, path: Path, data: Data) -> np.ndarray:
    """Return the tokens of one task as an array of unsigned integers."""
    try:
        if source == "datasets" or (source == "text" and data.tokenizer):
            files = find_texts(path).texts if source == "text" else _visible_files(path)
            return cached_tokens(data, source, path, files)
        if source == "stdlib":
            return np.frombuffer(stdlib_text(), np.uint8)
        if source == "tokens":
            return np.memmap(path, np.uint16, mode="r")
        files = find_texts(path).texts
        if sum(file.stat().st_size for file in files) > HELD_BYTES_MAX:
            with contextlib.suppress(ConfigError, OSError):  # there is no room for a cache
                return cached_tokens(data, source, path, files)
        return np.frombuffer(b"".join(joined_bytes(files, data.encoding)), np.uint8)
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigError("data.path", str(path), f"cannot be read: {error}") from error


@cache
def stdlib_text() -> bytes:
    """Return the source of the standard library's top-level modules, in order of name, up to `STDLIB_BYTES_MAX`."""
    parts = []
    bytes_left = STDLIB_BYTES_MAX
    for file in _stdlib_files():
        parts.append(file.read_bytes()[:bytes_left])
        bytes_left -= len(parts[-1])
        if not bytes_left:
            break
    return b"".join(parts)


def num_samples(num_tokens: int, sequence_length: int) -> int:
    """Return the number of samples in so many tokens; each needs one more than its length, shared with the next."""
    return max(0, (num_tokens - 1) // sequence_length)


def check_vocabulary(tokens: np.ndarray, vocabulary: int) -> None:
    if len(tokens) and (largest := int(tokens.max())) >= vocabulary:
        raise ConfigError("model.vocabulary", vocabulary, f"the data has token {largest}; raise it")


def check_size(config: Config, key: str, value: str, samples: int, size: str) -> None:
    """Raise ConfigError unless the data has enough samples for one step and for the held-out set."""
    if samples < (needed := config.training.train_batch_size):
        remedy = "use more data or a smaller batch"
        raise ConfigError(key, value, f"has {size}; one step needs training.train_batch_size = {needed}; {remedy}")
    if config.data.held_out > samples - needed:
        why = f"{value} has {size}, and one step needs {needed}; hold out at most {samples - needed}"
        raise ConfigError("data.held_out", config.data.held_out, why)


def describe_size(num_tokens: int, sequence_length: int) -> str:
    return f"{num_tokens} tokens, that is {num_samples(num_tokens, sequence_length)} samples of {sequence_length}"


def check_tokens(config: Config, key: str, source: str, path: str) -> None:
    """Open the tokens of a task as every worker will, before the run; the cache keeps them for the workers."""
    tokens = tokens_of_task(config, source, path)
    length = config.model.sequence_length
    check_vocabulary(tokens[:SCAN_TOKENS], config.model.vocabulary)
    check_size(config, key, path, num_samples(len(tokens), length), describe_size(len(tokens), length))


def _visible_files(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    return [file for file in sorted(path.rglob("*")) if file.is_file() and not is_hidden(file, path)]
