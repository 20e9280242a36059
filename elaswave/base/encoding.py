"""Reads text files in UTF-8, or in another encoding that can be detected reliably, independent of the locale."""

import codecs
import re
from pathlib import Path

_BYTE_ORDER_MARKS = (  # UTF-32 first, as its mark begins with that of UTF-16
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_UTF16_PROBE_BYTES = 4096  # how many bytes at the start of a file without a byte order mark are checked for UTF-16
_DECLARATION = re.compile(rb"""(?:coding|charset)\s*[=:]\s*["']?([-\w.]+)""", re.IGNORECASE)
"""An encoding declaration in XML, HTML or source code."""
_DECLARATION_WITHIN_BYTES = 1024  # HTML must declare its encoding within this many bytes


def read_text(path: Path, encoding: str = "") -> str:
    """Return the text of a file, with `\\n` as line ends, independent of the locale."""
    return decode(path.read_bytes(), encoding).replace("\r\n", "\n").replace("\r", "\n")


def decode(data: bytes, encoding: str = "") -> str:
    """Decode bytes by their byte order mark, or else by `encoding`, or else by the detected or declared encoding.

    Raises ValueError with a remedy if the encoding is unknown, or the bytes don't fit it.
    """
    mark_bytes, detected = detect(data)
    try:
        return data[mark_bytes:].decode(detected if mark_bytes or not encoding else encoding)
    except LookupError:
        raise ValueError(f"unknown encoding {encoding!r}; use a name such as cp1252, cp1251 or gb18030") from None
    except UnicodeDecodeError as error:
        if not encoding and not mark_bytes:
            if _ends_inside_character(data, error):
                return data[: error.start].decode()
            if (text := _decode_as_declared(data)) is not None:
                return text
        line = data.count(b"\n", 0, mark_bytes + error.start) + 1
        problem = f"byte 0x{error.object[error.start]:02x} in line {line} is not {error.encoding.upper()}"
        remedy = "save the file as UTF-8; if it is from an older Windows: iconv -f WINDOWS-1252 -t UTF-8 OLD > NEW"
        raise ValueError(f"{problem}; {remedy}") from error


def detect(data: bytes) -> tuple[int, str]:
    """Return the length of the byte order mark, and the encoding of the data.

    The encoding is UTF-8 unless the mark, or the zero bytes of UTF-16, show another.
    """
    for mark, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return len(mark), encoding
    # In UTF-16, mostly Latin text has a zero in every other byte. `& ~1` makes the length even.
    start = data[: min(_UTF16_PROBE_BYTES, len(data) & ~1)]
    for zeros, letters, encoding in ((start[1::2], start[::2], "utf-16-le"), (start[::2], start[1::2], "utf-16-be")):
        if 2 * zeros.count(0) > len(zeros) and 0 not in letters:
            return 0, encoding
    return 0, "utf-8"


def _ends_inside_character(data: bytes, error: UnicodeDecodeError) -> bool:
    """Return whether the data is UTF-8 that was cut inside a character, as a file's first bytes may be."""
    return error.reason == "unexpected end of data" and not data[: error.start].isascii()


def _decode_as_declared(data: bytes) -> str | None:
    """Decode bytes by the encoding that their beginning declares. Return None if there is none, or it fails."""
    declaration = _DECLARATION.search(data[:_DECLARATION_WITHIN_BYTES])
    if declaration is None:
        return None
    try:
        name = codecs.lookup(declaration[1].decode()).name
        return data.decode("cp1252" if name == "iso8859-1" else name)  # as browsers do
    except (LookupError, ValueError):
        return None
