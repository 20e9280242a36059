"""Reads text files in UTF-8, UTF-16 or UTF-32, independent of the locale."""

import json
from pathlib import Path

PROBED_BYTES = 4  # as many first bytes tell the encoding
_MARKED = ("utf-8-sig", "utf-16", "utf-32")  # the codecs that read a byte order mark


def read_text(path: Path) -> str:
    """Return the text of a file, with `\\n` as line ends. Raises ValueError with a remedy if it is not Unicode."""
    content = path.read_bytes()
    try:
        return content.decode(codec_of(content)).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        raise ValueError(explain(error)) from error


def codec_of(start: bytes, encoding: str = "") -> str:
    """Return the codec for a text that begins with these bytes; a byte order mark overrules `encoding`."""
    unicode = json.detect_encoding(start)  # it looks at no syntax of JSON, so it serves any text
    return unicode if unicode in _MARKED else encoding or unicode


def explain(error: UnicodeDecodeError) -> str:
    """Return which byte is wrong, the text around it, and the remedy."""
    around = error.object[max(0, error.start - 30) : error.end + 10].decode(errors="replace")
    problem = f"byte 0x{error.object[error.start]:02x} in {around!r} does not fit the encoding"
    return f"{problem}; save the file as UTF-8"
