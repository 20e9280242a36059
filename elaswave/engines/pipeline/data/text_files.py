"""Tells texts from other files, and reads them in any encoding."""

import codecs
import io
import lzma
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, TextIO

from elaswave.base.encoding import PROBED_BYTES, codec_of, explain
from elaswave.base.plugins import import_optional
from elaswave.config.suffixes import COMPRESSIONS
from elaswave.config.training import BINARY
from elaswave.errors import ConfigError

SNIFFED_BYTES = 4096  # bytes to read of each file to see whether it is text
READ_SIZE = 1 << 20  # bytes or characters to read at once
CONTROLS = bytes(set(range(32)) - set(b"\t\n\v\f\r\x1b"))  # control characters that texts don't contain
WRAPPER_SIGNATURES = {
    b"%PDF-": "a PDF",
    b"PK\x03\x04": "a zip archive, as .docx and .xlsx are",
    b"\x1f\x8b": "compressed by gzip",
    b"BZh": "compressed by bzip2",
    b"\xfd7zXZ\x00": "compressed by xz",
    b"\x04\x22\x4d\x18": "compressed by lz4",
    b"\x28\xb5\x2f\xfd": "compressed by zstd",
}
"""First bytes of file formats that wrap text."""


def wrapper_format(file: Path) -> str:
    """Return the name of the format if the file wraps text (PDF, zip, ...), else an empty string."""
    with file.open("rb") as opened:
        start = opened.read(SNIFFED_BYTES)
    return next((name for signature, name in WRAPPER_SIGNATURES.items() if start.startswith(signature)), "")


def is_text(file: Path) -> bool:
    """Return whether a file begins like a text, which has no control characters."""
    with file.open("rb") as opened:
        start = opened.read(SNIFFED_BYTES)
    return set(CONTROLS).isdisjoint(map(ord, start.decode(codec_of(start), "replace")))


def as_bytes(file: Path, encoding: str = "") -> Iterator[bytes]:
    """Yield a text file in chunks of UTF-8, or any file unchanged if `encoding` is `BINARY`; else raise ConfigError."""
    if not (encoding or wrapper_format(file) or is_text(file)):
        remedy = f"for token ids set data.source = 'tokens', for its raw bytes data.encoding = '{BINARY}'"
        raise ConfigError("data.path", str(file), f"is no text, as it has control characters; {remedy}")
    if encoding == BINARY:
        with file.open("rb") as opened:
            yield from iter(partial(opened.read, READ_SIZE), b"")
    else:
        yield from map(str.encode, text_parts(file, encoding))


def text_parts(file: Path, encoding: str = "") -> Iterator[str]:
    """Yield the text of a file in parts. Raises as `open_text` does."""
    with open_text(file, encoding) as text:
        yield from iter(partial(text.read, READ_SIZE), "")


@contextmanager
def open_text(file: Path, encoding: str = "") -> Generator[TextIO]:
    """Open a file's text, with `\\n` as line ends and without a byte order mark; unpack it if its suffix says so.

    Raises ConfigError if the file is no text, or once a byte is read that does not fit its encoding.
    """
    if file.suffix.lower() not in COMPRESSIONS and (wrapping := wrapper_format(file)):
        raise ConfigError("data.path", str(file), f"is {wrapping}; unpack it, or save its text")
    with _open_bytes(file) as opened:
        codec = codec_of(opened.read(PROBED_BYTES), encoding)
    try:
        codecs.lookup(codec)
    except LookupError:
        raise ConfigError("data.encoding", encoding, "is unknown; use a name such as cp1252 or gb18030") from None
    try:
        with io.TextIOWrapper(_open_bytes(file), codec) as text:
            yield text
    except UnicodeDecodeError as error:
        why = f"{explain(error)}, or name its encoding, such as --data.encoding=cp1252"
        raise ConfigError("data.path", str(file), why) from error


def _open_bytes(file: Path) -> IO[bytes]:
    compression = COMPRESSIONS.get(file.suffix.lower())
    if compression is None:
        return file.open("rb")
    if compression == "xz":
        return lzma.open(file)
    return import_optional("pyarrow", "data.path", str(file)).input_stream(str(file), compression=compression)


def joined_bytes(files: Iterable[Path], encoding: str) -> Iterator[bytes]:
    """Yield the bytes of text files in pieces, with a line end between two files."""
    for number, file in enumerate(files):
        if number:
            yield b"\n"
        yield from as_bytes(file, encoding)
