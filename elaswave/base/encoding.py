"""Reads text files in UTF-8, or in another encoding that can be detected reliably, independent of the locale."""

import codecs
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any

_MARKS = (  # UTF-32 first, as its mark begins with that of UTF-16
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_LOOKED_AT = 4096  # how many bytes at the start of a file without a byte order mark are checked for UTF-16
_PIECE_BYTES = 1 << 20
_DECLARED = re.compile(rb"""(?:coding|charset)\s*[=:]\s*["']?([-\w.]+)""", re.IGNORECASE)
"""An encoding declaration in XML, HTML or source code."""
_DECLARED_WITHIN = 1024  # HTML must declare its encoding within this many bytes


def read_text(path: Path, encoding: str = "") -> str:
    """The text of a file, with `\\n` as line ends, independent of the locale."""
    return decode(path.read_bytes(), encoding).replace("\r\n", "\n").replace("\r", "\n")


def is_plain(path: Path) -> bool:
    """Whether a file is UTF-8 without a byte order mark, which any program can read; reads it in pieces."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    with path.open("rb") as opened:
        piece = opened.read(_PIECE_BYTES)
        if detect(piece) != (0, "utf-8"):
            return False
        try:
            while piece:
                decoder.decode(piece)
                piece = opened.read(_PIECE_BYTES)
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            return False
    return True


def decode(data: bytes, encoding: str = "") -> str:
    mark, found = detect(data)
    try:
        return data[mark:].decode(found if mark or not encoding else encoding)
    except LookupError:
        raise ValueError(f"unknown encoding {encoding!r}; use a name such as cp1252, cp1251 or gb18030") from None
    except UnicodeDecodeError as error:
        if not encoding and not mark:
            if _is_cut(data, error):
                return data[: error.start].decode()
            if (text := _as_declared(data)) is not None:
                return text
        line = data.count(b"\n", 0, mark + error.start) + 1
        problem = f"byte 0x{error.object[error.start]:02x} in line {line} is not {error.encoding.upper()}"
        remedy = "save the file as UTF-8; if it is from an older Windows: iconv -f WINDOWS-1252 -t UTF-8 OLD > NEW"
        raise ValueError(f"{problem}; {remedy}") from error


def detect(data: bytes) -> tuple[int, str]:
    """Length of the byte order mark, and the encoding: UTF-8 unless the mark, or zero bytes of UTF-16, show another."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return len(mark), encoding
    start = data[: min(_LOOKED_AT, len(data) & ~1)]
    for zeros, letters, encoding in ((start[1::2], start[::2], "utf-16-le"), (start[::2], start[1::2], "utf-16-be")):
        if 2 * zeros.count(0) > len(zeros) and 0 not in letters:
            return 0, encoding
    return 0, "utf-8"


def _is_cut(data: bytes, error: UnicodeDecodeError) -> bool:
    """Whether this is UTF-8 that was cut inside a character, as at the end of a file's first bytes."""
    return error.reason == "unexpected end of data" and not data[: error.start].isascii()


def _as_declared(data: bytes) -> str | None:
    found = _DECLARED.search(data[:_DECLARED_WITHIN])
    if found is None:
        return None
    try:
        name = codecs.lookup(found[1].decode()).name
        return data.decode("cp1252" if name == "iso8859-1" else name)  # as browsers do
    except (LookupError, ValueError):
        return None


def milliseconds(seconds: float | None) -> str:
    """Milliseconds without a unit, with one decimal below 100; `-` for None."""
    if seconds is None:
        return "-"
    value = 1e3 * seconds
    return f"{value:,.0f}" if abs(value) >= 99.95 else f"{value:.1f}"


def duration(seconds: float | None) -> str:
    """A time, such as `12.5 ms`, `3.20 s` or `4.0 min`; `-` for None."""
    if seconds is None:
        return "-"
    if abs(seconds) < 0.9995:
        return f"{milliseconds(seconds)} ms"
    if abs(seconds) < 120:
        return f"{seconds:.2f} s"
    return f"{seconds / 60:.1f} min"


def percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def size(num_bytes: int) -> str:
    for factor, unit in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if num_bytes >= factor:
            return f"{num_bytes / factor:.1f} {unit}"
    return f"{num_bytes} B"


def energy(joules: float) -> str:
    for factor, unit in ((1e9, "GJ"), (1e6, "MJ"), (1e3, "kJ")):
        if joules >= factor:
            return f"{joules / factor:.3g} {unit}"
    return f"{joules:.3g} J"


def extent(values: Sequence[int]) -> str:
    """Minimum and maximum of some numbers, such as `820-910`; a single number when they are equal."""
    low = min(values)
    high = max(values)
    return str(low) if low == high else f"{low}-{high}"


def runs(numbers: Sequence[int]) -> str:
    """Ascending numbers, with consecutive ones combined: `0-3, 8`; `none` if there are none."""
    firsts = [number for number in numbers if number - 1 not in numbers]
    lasts = [number for number in numbers if number + 1 not in numbers]
    return ", ".join(extent(pair) for pair in zip(firsts, lasts, strict=True)) or "none"


def closest(word: str, known: Iterable[str]) -> str:
    """The known name most similar to a word, if any; those with the same last part after a dot are preferred."""
    names = {_plain(name): name for name in known}
    word = _plain(word)
    last = word.rpartition(".")[2]
    alike = [name for name in names if name.rpartition(".")[2] == last]
    found = get_close_matches(word, alike, n=1, cutoff=0) or get_close_matches(word, names, n=1)
    return names[found[0]] if found else ""


def meant(word: str, known: Iterable[str]) -> str:
    """`did you mean ...? `, or an empty text when no known name is similar."""
    found = closest(word, known)
    return f"did you mean {found}? " if found else ""


def _plain(name: str) -> str:
    return name.lower().replace("-", "_")


Range = tuple[int, int]
Ranges = tuple[Range, ...]

CHUNK = 256
"""Shards are cut only at multiples of this many elements, so that a sum over a chunk has the same bits in every cut."""


def for_json(value: Any) -> Any:
    """A value without infinities and NaN, which JSON lacks: they become null."""
    if isinstance(value, Mapping):
        return {str(key): for_json(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [for_json(one) for one in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def count(ranges: Sequence[Range]) -> int:
    return sum(stop - start for start, stop in ranges)


def join(ranges: Iterable[Range]) -> Ranges:
    """Ascending ranges without the empty ones, merged where they touch."""
    joined: list[Range] = []
    for start, stop in ranges:
        if start == stop:
            continue
        if joined and joined[-1][1] == start:
            start = joined.pop()[0]
        joined.append((start, stop))
    return tuple(joined)


def intersect(ranges: Sequence[Range], spans: Sequence[Range]) -> Ranges:
    """The intersection of two ascending sequences of disjoint ranges, cut wherever either is cut."""
    common = []
    i = 0
    j = 0
    while i < len(ranges) and j < len(spans):
        start = max(ranges[i][0], spans[j][0])
        stop = min(ranges[i][1], spans[j][1])
        if start < stop:
            common.append((start, stop))
        if ranges[i][1] < spans[j][1]:
            i += 1
        else:
            j += 1
    return tuple(common)


def within(ranges: Iterable[Range], start: int, stop: int) -> list[int]:
    return [n for low, high in ranges for n in range(max(low, start), min(high, stop))]


def ranges_of(numbers: Iterable[int]) -> Ranges:
    return join((number, number + 1) for number in sorted(set(numbers)))


FOLDER = "configs"
_HERE = Path(__file__).parents[1]


def find(path: str | Path) -> Path:
    """The path itself if it exists, otherwise that of the package's own file."""
    path = Path(path)
    own = _HERE / path
    return own if path.parts[:1] == (FOLDER,) and not path.exists() and own.exists() else path


def names(suffix: str) -> list[str]:
    return sorted(str(path.relative_to(_HERE)) for path in (_HERE / FOLDER).rglob(f"*{suffix}"))
