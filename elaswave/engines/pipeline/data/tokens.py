"""Read texts of any source and encoding as one array of tokens; without torch, so that the CLI can check them first.

- Encodings: UTF-8, UTF-16, UTF-32 and declared encodings give the same text, with any byte order mark and line ends.
  PDFs, archives and compressed files raise an error; in a folder they are skipped. A single binary file is read as raw
  bytes unless there is a tokenizer, and `data.encoding = "binary"` does that for any file.
- JSON: only the named column matters; others may have `NaN` or mixed types. An invalid line is named.
- CSV: commas, semicolons, tabs or `|` separate columns, whose names match regardless of case and spaces. Empty rows and
  trailing cells are skipped; any other row that doesn't fit the header is an error. Whole numbers are token ids.

Without a tokenizer, texts up to 16 MiB are read directly. All others are tokenized once per machine, into files in
`~/.cache/elaswave` that all processes map.
"""

import contextlib
import hashlib
import os
import sysconfig
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from elaswave.base.bundled import path_or_bundled
from elaswave.base.clock import Deadline
from elaswave.base.encoding import read_text
from elaswave.base.file_lock import locked
from elaswave.base.files import write_file
from elaswave.base.plugins import import_optional
from elaswave.config import Config, Data
from elaswave.engines.pipeline.data.columns import rows_of
from elaswave.engines.pipeline.data.text_files import find_texts, is_hidden, joined_bytes, read_text_file
from elaswave.engines.pipeline.models import hub
from elaswave.errors import ConfigError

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
    tokenizers = import_optional("tokenizers", "data.tokenizer", path)
    try:
        tokenizer = tokenizers.Tokenizer.from_str(read_text(Path(path)))
    except Exception as error:  # the package has no class of its own for errors
        raise ConfigError("data.tokenizer", path, f"cannot be read: {error}") from error
    tokenizer.no_truncation()  # transformers saves these settings of its last call; they would cut texts
    tokenizer.no_padding()
    return tokenizer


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
    return b"".join(file.read_bytes() for file in _stdlib_files())[:STDLIB_BYTES_MAX]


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
