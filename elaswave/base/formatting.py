"""Numbers and tables as people read them, and values as JSON can hold them."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from elaswave.base.ranges import Range, ranges_of


def milliseconds(seconds: float | None) -> str:
    """Format seconds as milliseconds without a unit, with one decimal below 100. None gives `-`."""
    if seconds is None:
        return "-"
    value = 1e3 * seconds
    return f"{value:,.0f}" if abs(value) >= 99.95 else f"{value:.1f}"


def duration(seconds: float | None) -> str:
    """Format a time with its unit, such as `12.5 ms`, `3.20 s` or `4.0 min`. None gives `-`."""
    if seconds is None:
        return "-"
    if abs(seconds) < 0.9995:  # more would be rounded to 1,000 ms
        return f"{milliseconds(seconds)} ms"
    if abs(seconds) < 120:
        return f"{seconds:.2f} s"
    return f"{seconds / 60:.1f} min"


def counted(number: int, noun: str) -> str:
    """Format a number with its noun, such as `1 worker` or `3 workers`."""
    return f"{number} {noun}{'s' * (number != 1)}"


def time_left(seconds: float) -> str:
    """Format an estimated time coarsely, such as `40 s`, `12 min` or `3 h 5 min`."""
    if seconds < 99.5:
        return f"{seconds:.0f} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    if hours >= 48:
        return f"{hours // 24} d {hours % 24} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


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


def min_to_max(values: Sequence[int]) -> str:
    """Format the minimum and maximum of some numbers, such as `820-910`, or a single number when they are equal."""
    low = min(values)
    high = max(values)
    return str(low) if low == high else f"{low}-{high}"


def number_ranges(numbers: Sequence[int]) -> str:
    """Format ascending numbers with consecutive ones combined, such as `0-3, 8`; `none` if there are none."""
    return ranges_text(ranges_of(numbers)) or "none"


def ranges_text(ranges: Iterable[Range]) -> str:
    """Format half-open ranges with their first and last numbers, as in `0-4, 7-8`."""
    return ", ".join(min_to_max((start, stop - 1)) for start, stop in ranges)


def numbered(noun: str, numbers: Sequence[int]) -> str:
    """Name things by their ascending numbers: `rank 3`, or `ranks 0-2, 5`."""
    return f"{noun}{'s' * (len(numbers) != 1)} {number_ranges(numbers)}"


def text_table(header: Sequence[str], rows: Sequence[Sequence[str]], left: Sequence[int] = ()) -> str:
    """Align text in columns: to the right, or to the left for the columns in `left`."""
    widths = [max(len(row[i]) for row in (header, *rows)) for i in range(len(header))]

    def line(row: Sequence[str]) -> str:
        cells = (
            cell.ljust(w) if i in left else cell.rjust(w) for i, (cell, w) in enumerate(zip(row, widths, strict=True))
        )
        return "  ".join(cells).rstrip()

    return "\n".join([line(header), "  ".join("-" * width for width in widths), *map(line, rows)])


def for_json(value: Any) -> Any:
    """Return a nested value with None in place of infinities and NaN, which JSON lacks."""
    if isinstance(value, Mapping):
        return {str(key): for_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [for_json(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def bounded_integer(digits: str) -> int:
    """Parse an integer of at most 64 bits; no file of a run has a larger one, and a float could not hold it."""
    if abs(number := int(digits)) >= 2**63:
        raise ValueError("an integer out of range")
    return number
