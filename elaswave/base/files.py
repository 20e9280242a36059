"""The one writer of a run's files: it sets their modes, and keeps the job's secrets from other users.

Results follow the umask, and have no secrets. Working files, which the job reads back, have their exact content, and
are private if that may have a secret. Caches are private.

A file appears whole or not at all, also if its writer is killed, or several processes write at once.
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
from collections.abc import Callable, Generator, Iterable
from functools import partial
from pathlib import Path

from elaswave.base import redaction
from elaswave.base.clock import Deadline

UNSUPPORTED = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EINVAL, errno.EXDEV})
"""The error numbers with which file systems refuse an operation that they lack."""
CLAIM_TIMEOUT_S = 10.0  # after which a writer that has claimed a name is taken for dead
POLL_S = 0.02
RANDOM_BYTES = 6  # in the name of a hidden file, as pids repeat on hosts that share a disk
BY_UMASK = 0o666
PRIVATE = 0o600
PRIVATE_FOLDER = 0o700


def write_result(path: Path, text: str | Iterable[str]) -> None:
    """Write a text for users, or its consecutive parts, without the secrets of this process."""
    parts = map(redaction.known().hidden, [text] if isinstance(text, str) else text)
    write_file(path, lambda hidden: _write_parts(hidden, map(_encoded, parts), BY_UMASK))


def open_for_appending(path: Path) -> int:
    """Return the descriptor of a result that grows line by line; `as_result` prepares the lines."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, BY_UMASK)


def as_result(lines: str) -> bytes:
    """Return the bytes of lines for users, without anything that is a secret or looks like one."""
    return _encoded(redaction.known().shown(lines))


def follow_umask(path: Path) -> None:
    """Give a result that a library has made private the mode of a new file in its folder."""
    sample = _hidden_beside(path)
    with contextlib.suppress(OSError):  # a mounted bucket has no modes
        sample.touch(BY_UMASK)  # the umask can't be read without changing it, and a folder's default ACL replaces it
        mode = sample.stat().st_mode
        sample.unlink()
        path.chmod(mode)


def make_private_folder(folder: Path) -> None:
    """Create a folder that only this user may enter, or close an existing one to the others if it is this user's."""
    folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
    with contextlib.suppress(OSError):
        folder.chmod(PRIVATE_FOLDER)
    os.close(os.open(folder, os.O_RDONLY))  # raises if it is another user's private folder


def write_file(
    path: Path,
    content: str | bytes | Callable[[Path], object],
    *,
    is_durable: bool = False,
    overwrites: bool = True,
    is_private: bool = False,
) -> None:
    """Write a file's exact content under a hidden name beside `path`, and give it its name when it is complete.

    Args:
        path: the file to write; its folder must exist.
        content: text, bytes, or a function that creates the file, or a link, at the path that it is given.
        is_durable: the content is on the disk before the name is, so that a power failure leaves no torn file.
        overwrites: if false, a file that is there stays; of several writers, the first one wins.
        is_private: only this user may ever read these bytes or this text; a text with a secret is always private.
    """
    hidden = _hidden_beside(path)
    if isinstance(content, str):
        is_private = is_private or redaction.known().hidden(content) != content
        content = _encoded(content)
    try:
        if isinstance(content, bytes):
            _write_parts(hidden, [content], PRIVATE if is_private else BY_UMASK)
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


def _hidden_beside(path: Path) -> Path:
    return path.with_name(f".{path.name}.{os.urandom(RANDOM_BYTES).hex()}")


def _encoded(text: str) -> bytes:
    return text.encode(errors="backslashreplace")  # a file's name may be no UTF-8


def _write_parts(path: Path, parts: Iterable[bytes], mode: int) -> None:
    with open(path, "wb", opener=partial(os.open, mode=mode)) as file:
        file.writelines(parts)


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
