"""The default source of data: the text of Python's standard library."""

import sysconfig
from functools import cache
from pathlib import Path

STDLIB_BYTES_MAX = 4 << 20


def stdlib_files() -> list[Path]:
    return sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))


@cache
def stdlib_text() -> bytes:
    """Return the source of the standard library's top-level modules, in order of name, up to `STDLIB_BYTES_MAX`."""
    return b"".join(file.read_bytes() for file in stdlib_files())[:STDLIB_BYTES_MAX]
