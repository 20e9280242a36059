"""Files that appear whole or not at all, also if their writer is killed, or several processes write at once."""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path


def write_file(
    path: Path, content: str | Callable[[Path], object], *, is_durable: bool = False, overwrites: bool = True
) -> None:
    """Write a file under a hidden name beside `path`, and give it its name when it is complete.

    Args:
        path: its folder must exist.
        content: text, or a function that creates the file, or a link, at the path that it is given.
        is_durable: the content is on the disk before the name is, so that a power failure leaves no torn file.
        overwrites: if false, a file that is there stays; of several writers, the first one wins.
    """
    hidden = path.with_name(f".{path.name}.{os.urandom(6).hex()}")  # pids repeat on hosts that share a disk
    try:
        if isinstance(content, str):
            hidden.write_text(content, encoding="utf-8")
        else:
            content(hidden)
        if is_durable:
            flush_to_disk(hidden)
        if overwrites:
            os.replace(hidden, path)
        else:
            with contextlib.suppress(FileExistsError):
                os.link(hidden, path)
    finally:
        with contextlib.suppress(OSError):
            hidden.unlink()


def flush_to_disk(path: Path) -> None:
    """Wait until the content of a file, or the names in a folder, are on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
