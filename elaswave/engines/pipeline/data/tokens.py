"""Read the files of any source and encoding as tokens; without torch, so that the CLI can check them first.

Without a tokenizer, texts up to 16 MiB are read directly. All others are tokenized once per machine, into the cache.

In CSV, commas, semicolons, tabs or `|` separate columns, whose names match regardless of case and spaces.
"""

import contextlib
import lzma
from collections.abc import Iterable, Iterator, Sequence, Sized
from itertools import chain
from pathlib import Path

import numpy as np

from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.config import Data
from elaswave.config.suffixes import format_of, is_table
from elaswave.config.training import BINARY, TRAIN
from elaswave.engines.pipeline.data import token_cache
from elaswave.engines.pipeline.data.files import Tell, ignore
from elaswave.engines.pipeline.data.known_files import FileArray, KnownFile, Reader, know
from elaswave.engines.pipeline.data.listing import Listing, listing_of
from elaswave.engines.pipeline.data.stdlib import stdlib_files, stdlib_text
from elaswave.engines.pipeline.data.token_cache import Rows
from elaswave.engines.pipeline.data.token_files import Shards
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.data.chats import encode_chats
lazy from elaswave.engines.pipeline.data.columns import Kind, Row
lazy from elaswave.engines.pipeline.data.documents import encode_completions, encode_documents
lazy from elaswave.engines.pipeline.data.file_tally import FileTally
lazy from elaswave.engines.pipeline.data.row_files import encoding_of, has_rows, rows_of
lazy from elaswave.engines.pipeline.data.text_files import joined_bytes, text_parts
lazy from elaswave.engines.pipeline.models.tokenizer import digests_of, end_of_text, load_tokenizer

Tokens = np.ndarray | FileArray | Shards | Rows
HELD_BYTES_MAX = 16 << 20  # each process holds texts up to this size; larger ones are read from a file that all share
PROGRESS_S = 5.0  # until the first line of progress; each further one takes twice as long, up to `PROGRESS_S_MAX`
PROGRESS_S_MAX = 60.0


def open_tokens(
    source: str,
    path: Path,
    data: Data,
    *,
    listing: Listing | None = None,
    model_folder: Path | None = None,
    tell: Tell = ignore,
    lengths: list[int] | None = None,
) -> tuple[Tokens, list[Path]]:
    """Return the tokens that a source has at `path`, a stream of integers or rows with labels, and their files.

    Args:
        data: its `tokenizer` is a file, or empty.
        listing: the files that the job has begun with; without it, they are listed now.
        model_folder: has the config.json of a model of transformers, which may name the end of text.
        lengths: gets the number of tokens in each file.
    """
    lengths = [] if lengths is None else lengths
    try:
        if source == "stdlib":
            if not data.tokenizer:
                return np.frombuffer(stdlib_text(), np.uint8), []
            listing = Listing(tuple(map(know, stdlib_files())))
        listing = listing or listing_of(source, path, TRAIN)
        for note in listing.notes:
            tell(note)
        files = [file.path for file in listing.files]
        if source == "tokens":
            shards = Shards(listing, data.dtype)
            of_shards = iter(shards.lengths)
            lengths += [next(of_shards) if file.size else 0 for file in listing.files]
            return shards, files
        if data.encoding != BINARY and all(map(is_table, files)):
            source = "datasets"
        if source == "datasets" or data.tokenizer or any(has_rows(file, data) for file in files):
            return Tokenizing(source, path, listing.files, data, model_folder).tokens(tell, lengths), files
        if sum(file.size for file in listing.files) > HELD_BYTES_MAX:
            with contextlib.suppress(ConfigError, OSError):  # there is no room for a cache
                return Tokenizing(source, path, listing.files, data, model_folder).tokens(tell, lengths), files
        texts = [b"".join(joined_bytes([file], data.encoding)) for file in _unchanged(listing.files)]
        lengths += [len(text) + 1 for text in texts]
        return np.frombuffer(b"\n".join(texts), np.uint8), files
    except ConfigError:
        raise
    except (OSError, ValueError, EOFError, lzma.LZMAError) as error:
        raise ConfigError("data.path", str(path), f"cannot be read: {error}") from error


def _unchanged(files: Iterable[KnownFile]) -> Iterator[Path]:
    """Yield the path of each file; raise ConfigError unless it has its known contents before and after it is read."""
    for file in files:
        checked = Reader(file).check()
        yield file.path
        Reader(checked).check()


class Tokenizing:
    """Turns the texts or rows of some files into tokens, by way of the cache."""

    def __init__(
        self, source: str, path: Path, files: Sequence[KnownFile], data: Data, model_folder: Path | None
    ) -> None:
        """Load the tokenizer and find its end of text; the arguments are those of `open_tokens`."""
        formats = {format_of(file.path) for file in files}
        self._path = path
        self._files = files
        self._data = data
        self._tokenizer = load_tokenizer(data.tokenizer)
        self._end = end_of_text(self._tokenizer, data.tokenizer, model_folder) if self._tokenizer is not None else None
        # With a tokenizer, a .txt is one document like any other text; without one, it is the same as its lines.
        self._has_rows = source == "datasets" and not (formats == {"text"} and self._tokenizer is not None)
        self._num_files_begun = 0

    def tokens(self, tell: Tell, lengths: list[int]) -> FileArray | Rows:
        """Return the tokens from the cache, where they are written first if they are missing."""
        data = self._data
        settings = f"{self._has_rows} {data.column} {data.encoding} {self._end} {digests_of(data.tokenizer)}"
        file = token_cache.cached(settings, self._files, self._write)
        if self._tokenizer is not None and self._end is None and file.suffix in (".uint16", ".uint32"):
            remedy = "save a tokenizer_config.json with its eos_token beside the tokenizer.json"
            tell(f"documents get no end of text, as neither the tokenizer nor the model names one; {remedy}")
        lengths += token_cache.read_lengths(file)
        return token_cache.read(file)

    def _write(self, stem: Path) -> None:
        """Tokenize all files, and write the result into the cache."""
        tally = FileTally(self._counted_files(), stem)
        if not self._has_rows:
            if self._tokenizer is None and not any(has_rows(file.path, self._data) for file in self._files):
                token_cache.write_stream(stem, ".uint8", tally.as_bytes(self._data.encoding))
            else:
                self._write_documents(stem, tally, tally.items(self._documents_in))
            return
        kind, rows = self._of_one_kind(tally.items(lambda file: rows_of(file, self._data)))
        if kind is Kind.TEXT:
            self._write_documents(stem, tally, ([_text_of(row, row.value)] for row in rows))
        elif kind is Kind.IDS:
            token_cache.write_stream(stem, ".ids", self._with_progress(tally.one_for_each(map(Row.ids, rows))))
        else:
            token_cache.write_rows(stem, self._with_progress(tally.one_for_each(self._labeled(kind, rows))))

    def _documents_in(self, file: Path) -> Iterator[Iterable[str]]:
        """Yield a file's documents, each as parts of its text: a text file is one document, a table has one per row."""
        if not has_rows(file, self._data):
            yield text_parts(file, encoding_of(self._data))
            return
        for row in rows_of(file, self._data):
            if row.kind() is not Kind.TEXT:
                raise row.refuse(f"holds {row.kind()}, but other files hold texts; name each kind in data.blend")
            yield [_text_of(row, row.value)]

    def _labeled(self, kind: Kind, rows: Iterator[Row]) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Return the tokens and the labels of rows that say what to train."""
        if kind is Kind.LABELED:
            return map(Row.labeled, rows)
        if kind is Kind.CHAT:
            return encode_chats(self._data.tokenizer, rows)
        end = None if self._end is None else self._tokenizer.id_to_token(self._end)
        if end is None:
            why = "completions need an end of text; name a tokenizer.json that has a tokenizer_config.json beside it"
            raise ConfigError("data.tokenizer", self._data.tokenizer, why)
        pairs = ((_text_of(row, row.prompt), _text_of(row, row.value)) for row in rows)
        return encode_completions(self._tokenizer, pairs, end)

    def _write_documents(self, stem: Path, tally: FileTally, documents: Iterator[Iterable[str]]) -> None:
        """Write the tokens of documents, each given in parts; without a tokenizer, its bytes and a line end."""
        if self._tokenizer is None:
            suffix = ".uint8"
            parts = tally.one_for_each(np.frombuffer(f"{''.join(x)}\n".encode(), np.uint8) for x in documents)
        else:
            suffix = ".uint32" if max(self._tokenizer.get_vocab_size() - 1, self._end or 0) >> 16 else ".uint16"
            parts = tally.in_parts(encode_documents(self._tokenizer, documents, self._end))
        token_cache.write_stream(stem, suffix, self._with_progress(parts))

    def _of_one_kind(self, rows: Iterator[Row]) -> tuple[Kind, Iterator[Row]]:
        """Return what the first row holds, and all rows; one that holds something else raises ConfigError."""
        first = next(rows, None)
        if first is None:
            raise ConfigError("data.path", str(self._path), "it has no rows")
        kind = first.kind()

        def checked(row: Row) -> Row:
            if row.kind() is not kind:
                raise row.refuse(f"holds {row.kind()}, but the first row {kind}; keep such rows in separate files")
            return row

        return kind, map(checked, chain([first], rows))

    def _counted_files(self) -> Iterator[Path]:
        """Yield the files' paths, counting them for the lines of progress."""
        for file in _unchanged(self._files):
            self._num_files_begun += 1
            yield file

    def _with_progress[T: Sized](self, parts: Iterable[T]) -> Iterator[T]:
        """Pass on some tokens, or pairs of tokens and labels, and print from time to time how many there were."""
        interval_s = PROGRESS_S
        next_line = Deadline(interval_s)
        count = 0
        is_shown = False
        for part in parts:
            count += len(part[0] if isinstance(part, tuple) else part)
            if next_line.passed():
                files = f"file {self._num_files_begun:,} of {len(self._files):,}"
                log.info(f"tokenizing {self._path}: {count:,} tokens so far, in {files}")
                is_shown = True
                interval_s = min(2 * interval_s, PROGRESS_S_MAX)
                next_line = Deadline(interval_s)
            yield part
        if is_shown:
            log.info(f"tokenized {self._path}: {count:,} tokens")


def _text_of(row: Row, text: str) -> str:
    """Return `text`; raise ConfigError if it has a lone surrogate, which JSON allows but no tokenizer takes."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise row.refuse(f"has half of a character, {text[error.start]!a}; remove it") from error
    return text
