"""Files that appear whole or not at all, also if their writer is killed, or several processes write at once.

A mounted bucket may have no renames and no links. There a file is copied to its name, which others see when it is
closed.
"""

import contextlib
import errno
import glob
import mmap
import os
import shutil
import time
from collections.abc import Callable, Generator
from functools import partial
from pathlib import Path

from elaswave.base.clock import Deadline

UNSUPPORTED = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EINVAL, errno.EXDEV})
"""The error numbers with which file systems refuse an operation that they lack."""
CLAIM_TIMEOUT_S = 10.0  # after which a writer that has claimed a name is taken for dead
POLL_S = 0.02
RANDOM_BYTES = 6  # in the name of a hidden file, as pids repeat on hosts that share a disk


def write_file(
    path: Path, content: str | Callable[[Path], object], *, is_durable: bool = False, overwrites: bool = True
) -> None:
    """Write a file under a hidden name beside `path`, and give it its name when it is complete.

    Args:
        path: the file to write; its folder must exist.
        content: text, or a function that creates the file, or a link, at the path that it is given.
        is_durable: the content is on the disk before the name is, so that a power failure leaves no torn file.
        overwrites: if false, a file that is there stays; of several writers, the first one wins.
    """
    hidden = path.with_name(f".{path.name}.{os.urandom(RANDOM_BYTES).hex()}")
    try:
        if isinstance(content, str):
            hidden.write_text(content, encoding="utf-8", errors="backslashreplace")  # a file's name may be no UTF-8
        else:
            content(hidden)
        if is_durable:
            flush_to_disk(hidden)
        if overwrites:
            move_file(hidden, path)
        elif not is_supported(lambda: _link_unless_there(hidden, path)):
            _move_unless_there(hidden, path)
    except FileNotFoundError as error:
        is_overtaken = error.filename in (hidden, str(hidden)) and path.exists()  # see `removing_unfinished`
        if not is_overtaken:
            raise
    finally:
        with contextlib.suppress(OSError):
            hidden.unlink()


@contextlib.contextmanager
def removing_unfinished(path: Path) -> Generator[None]:
    """Remove the hidden files that killed writers of `path` have left, once the block has written `path`.

    Each block leaves a marker while it runs. Only a block that finds one lists the folder, which may be large.
    A writer that still runs loses its file, too. Its write then counts as overwritten by this block's.
    """
    marker = path.with_name(f".{path.name}.writing")
    follows_another = marker.exists()
    with contextlib.suppress(OSError):  # the block reports a folder that can't be written
        marker.touch()
    leftovers = [marker]
    try:
        yield
        if follows_another:
            leftovers = [*path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 2 * RANDOM_BYTES}"), marker]
    finally:
        for leftover in leftovers:
            with contextlib.suppress(OSError):
                leftover.unlink()


def is_supported(operation: Callable[[], object]) -> bool:
    """Run a file operation, and return False if the file system lacks it. Other errors are raised."""
    try:
        operation()
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        return False
    return True


def move_file(source: Path, target: Path) -> None:
    """Rename `source` to `target`, replacing a file that is there. Without renames, copy and delete it."""
    if not is_supported(lambda: os.replace(source, target)):
        mode = source.stat().st_mode & 0o777  # a secret must not be readable for a moment
        with source.open("rb") as reading, open(target, "wb", opener=partial(os.open, mode=mode)) as writing:
            shutil.copyfileobj(reading, writing)
        with contextlib.suppress(OSError):
            source.unlink()


def _link_unless_there(source: Path, target: Path) -> None:
    with contextlib.suppress(FileExistsError):
        os.link(source, target)


def _move_unless_there(source: Path, target: Path) -> None:
    """Move `source` to `target` unless that exists, on a file system without links.

    A folder that only one writer can create decides who is first.
    """
    claim = target.with_name(f".{target.name}.claim")
    deadline = Deadline(CLAIM_TIMEOUT_S)
    while not deadline.passed():
        if target.exists():
            return
        with contextlib.suppress(FileExistsError):
            claim.mkdir()
            break
        time.sleep(POLL_S)
    try:
        if not target.exists():
            move_file(source, target)
    finally:
        with contextlib.suppress(OSError):
            claim.rmdir()


def flush_to_disk(path: Path) -> None:
    """Wait until the content of a file, or the names in a folder, are on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        is_supported(lambda: os.fsync(descriptor))
    finally:
        os.close(descriptor)


def contains(path: Path, text: str) -> bool:
    """Return whether a file can be read, and contains a text. It searches from the end, where a log's news are."""
    with contextlib.suppress(OSError, ValueError), path.open("rb") as file:  # an empty file can't be mapped
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ).rfind(text.encode()) >= 0
    return False
