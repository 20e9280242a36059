"""The files in `~/.cache/elaswave` that hold tokenized data. One process of a machine writes them, and all read them.

A file has its name only when it is whole and on the disk. What a killed writer has left is removed by the next one.
"""

import contextlib
import hashlib
import math
import os
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from elaswave.base.clock import Deadline
from elaswave.base.file_lock import locked
from elaswave.base.files import make_private_folder, write_file
from elaswave.engines.pipeline.data.known_files import FileArray, KnownFile, Reader, know
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.data.columns import DOCUMENT_START

CACHE_VARIABLE = "XDG_CACHE_HOME"
TOKENIZING_S = 7 * 24 * 3600.0
CACHE_FORMAT = 7  # version of the files in the cache; raise it to have them made again
STREAM_TYPES = {".uint8": np.uint8, ".uint16": np.uint16, ".uint32": np.uint32, ".ids": np.uint32}
"""The type of a stream's tokens, by the suffix of its file; `.ids` is for those that needed no tokenizer."""
INDEX_SUFFIX = ".index"
ROWS_SUFFIX = ".rows"


class Rows(NamedTuple):
    """Rows of tokens with labels.

    Attributes:
        pairs: each token with its label, (tokens of all rows, 2).
        index: of each row, its start in `pairs`, its length, the first position that has a target or else -1, and
            whether it has several documents.
        sample_ends: if rows are packed, the row after the last one of each sample. Otherwise each is a sample.
    """

    pairs: FileArray
    index: np.ndarray
    sample_ends: np.ndarray | None = None

    @property
    def num_samples(self) -> int:
        return len(self.index if self.sample_ends is None else self.sample_ends)


def cached(settings: str, files: Sequence[KnownFile], write: Callable[[Path], None]) -> Path:
    """Return the cache's file for these settings and files, after making it if it is missing.

    `write` gets its path without a suffix, and passes that to `write_stream` or `write_rows`.
    """
    if made := next(filter(Path.exists, _candidates(settings, files)), None):
        return made  # whatever has become of the files since they were listed
    candidates = _candidates(settings, [Reader(file).check() for file in files])  # this node may have its own copies
    stem = candidates[0].with_suffix("")
    why_late = f"another worker has not finished tokenizing {files[0].name}"
    with locked(stem.with_suffix(".lock"), Deadline(TOKENIZING_S), why_late):  # one makes the file, the others wait
        if not any(map(Path.exists, candidates)):
            for unfinished in stem.parent.glob(f".{stem.name}.*"):
                with contextlib.suppress(OSError):
                    unfinished.unlink()
            write(stem)
    return next(filter(Path.exists, candidates))


def _candidates(settings: str, files: Sequence[KnownFile]) -> list[Path]:
    """Return the possible cache files for these inputs, one per suffix. The key has mtimes, as a probe may err."""
    digest = hashlib.sha256(f"{CACHE_FORMAT} {settings}".encode())
    for file in files:
        digest.update(os.fsencode(f"{file.path.resolve()} {file.probe} {file.stamp[1]}"))
    stem = _cache_folder() / digest.hexdigest()[:24]
    return [stem.with_suffix(suffix) for suffix in (*STREAM_TYPES, INDEX_SUFFIX)]


def read(file: Path) -> FileArray | Rows:
    """Open a file that `cached` has returned."""
    if file.suffix != INDEX_SUFFIX:
        return _opened(file, STREAM_TYPES[file.suffix])
    return Rows(_opened(file.with_suffix(ROWS_SUFFIX), np.int32, 2), _opened(file, np.int64, 4)[:])


def write_stream(stem: Path, suffix: str, parts: Iterable[Any]) -> None:
    """Write consecutive parts of a stream of tokens; `suffix` is one of `STREAM_TYPES`."""
    _write(stem.with_suffix(suffix), STREAM_TYPES[suffix], parts)


def write_rows(stem: Path, rows: Iterable[tuple[np.ndarray, np.ndarray]]) -> None:
    """Write the tokens and labels of some rows, and then their index, which shows that both are complete."""
    index = array("q")

    def pairs() -> Iterator[np.ndarray]:
        start = 0
        for tokens, labels in rows:
            targets = np.flatnonzero(labels[1:] >= 0)  # the target of a position is the label of the next one
            index.extend((start, len(tokens), int(targets[0]) if len(targets) else -1, DOCUMENT_START in labels))
            start += len(tokens)
            yield np.stack([tokens, labels], 1)

    _write(stem.with_suffix(ROWS_SUFFIX), np.int32, pairs())
    _write(stem.with_suffix(INDEX_SUFFIX), np.int64, [index])


def _write(file: Path, dtype: type, parts: Iterable[Any]) -> None:
    def write_parts(hidden: Path) -> None:
        with hidden.open("wb") as opened:
            for part in parts:
                opened.write(np.asarray(part, dtype).tobytes())

    write_file(file, write_parts, is_durable=True)


def _opened(path: Path, dtype: type, *row: int) -> FileArray:
    """Open a file as an array with rows of the shape `row`. It stays open, so the cache may be emptied under a job."""
    reader = Reader(know(path), stays_open=True, remedy="delete it")
    count = reader.check().size // (np.dtype(dtype).itemsize * math.prod(row))
    return FileArray(reader, np.dtype(dtype), (count, *row))


def _cache_folder() -> Path:
    try:
        folder = Path(os.environ.get(CACHE_VARIABLE) or Path.home() / ".cache") / "elaswave" / "tokens"
        make_private_folder(folder)  # others may not be allowed to read the corpus
    except (OSError, RuntimeError) as error:  # RuntimeError: there is no home directory
        why = f"{error}; name a folder that can be written"
        raise ConfigError(CACHE_VARIABLE, os.environ.get(CACHE_VARIABLE, ""), why) from error
    return folder
