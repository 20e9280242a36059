"""Open files of a sealed process: it writes to memory in their place, and to the real files once it takes part."""

import contextlib
import fcntl
import gc
import io
import os
import posix
import stat
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from elaswave.base import linux
from elaswave.launch.seal.rules import absolute

STAND_IN_PREFIX = "elaswave-sealed-"
COPIED_BYTES_MAX = 256 << 20
"""A larger file that is opened to be read and written, such as a memory-mapped data set, has no stand-in."""
RECENT_MAX = 8
BUFFERED_FILE_TYPES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
NEW_OR_EMPTIED = os.O_CREAT | os.O_EXCL | os.O_TRUNC

_path_numbers: dict[str, int] = {}  # of the paths that have had a stand-in; the name of a stand-in ends with it
_recent_stand_ins: dict[str, int] = {}  # descriptors of the newest stand-ins that were written anew, by path


def link_of(descriptor: int) -> str:
    return f"/proc/self/fd/{descriptor}"


def open_descriptors() -> Iterator[tuple[int, os.stat_result]]:
    """All open descriptors but the standard streams."""
    for descriptor in sorted(map(int, os.listdir("/proc/self/fd")))[3:]:
        try:
            yield descriptor, posix.fstat(descriptor)
        except OSError:  # that of the listing
            continue


def replace_descriptor(descriptor: int, other: int) -> None:
    """Let a descriptor stand for the file of another one, which is closed."""
    os.dup2(other, descriptor, os.get_inheritable(descriptor))
    os.close(other)


def open_stand_in(path: str, flags: int) -> int:
    """Open a file in memory, as `os.open` would open the one at `path`."""
    is_read = flags & os.O_ACCMODE != os.O_WRONLY and not flags & os.O_TRUNC and os.path.isfile(path)
    if not flags & os.O_CREAT:
        os.stat(path)  # raises what `open` would
    if is_read and os.path.getsize(path) > COPIED_BYTES_MAX:
        return posix.open(path, flags & ~NEW_OR_EMPTIED)
    memory = linux.memfd_create(f"{STAND_IN_PREFIX}{_path_numbers.setdefault(path, len(_path_numbers))}")
    try:
        if is_read:
            with open(path, "rb") as real, open(memory, "wb", closefd=False) as copy:
                copy.write(real.read())
        if flags & os.O_TRUNC:
            _remember(path, os.dup(memory))
        return posix.open(link_of(memory), flags & (os.O_ACCMODE | os.O_APPEND))
    finally:
        os.close(memory)


def _remember(path: str, descriptor: int) -> None:
    forget_stand_ins([path])
    forget_stand_ins(
        [
            old_path
            for old_path, memory in _recent_stand_ins.items()
            if posix.fstat(memory).st_size > COPIED_BYTES_MAX // RECENT_MAX
        ]
    )
    _recent_stand_ins[path] = descriptor
    forget_stand_ins([*_recent_stand_ins][:-RECENT_MAX])


def forget_stand_ins(paths: Iterable[str] | None = None) -> None:
    """From now on, read the real files at these paths; by default, at all paths."""
    for path in [*_recent_stand_ins] if paths is None else paths:
        if path in _recent_stand_ins:
            os.close(_recent_stand_ins.pop(path))


def path_to_read(path: Any, dir_fd: int | None = None) -> Any:
    """Where this process finds what it has written to a path: libraries pass data on through scratch files."""
    if not _recent_stand_ins or not isinstance(path, str | bytes | os.PathLike):
        return path
    descriptor = _recent_stand_ins.get(absolute(path, dir_fd))
    return path if descriptor is None else link_of(descriptor)


def real_path(descriptor: int) -> str | None:
    """The path in whose place a descriptor was opened; None if it is no stand-in."""
    _, is_stand_in, rest = os.readlink(link_of(descriptor)).partition(STAND_IN_PREFIX)
    return [*_path_numbers][int(rest.split()[0])] if is_stand_in else None


def _open_logs(is_left_alone: Callable[[int, str], bool]) -> dict[int, str]:
    """Paths of the files that are open for writing only, as logs are, by descriptor."""
    paths = dict[int, str]()
    for descriptor, status in open_descriptors():
        if stat.S_ISREG(status.st_mode) and status.st_nlink:
            path = os.readlink(link_of(descriptor))
            is_written = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
            if is_written and not is_left_alone(descriptor, path):
                paths[descriptor] = path
    return paths


def _flush(descriptors: dict[int, str]) -> None:
    """Write what Python has buffered for these files, before it would go to another file or position."""
    if not descriptors:
        return
    for file in gc.get_objects():
        if issubclass(type(file), BUFFERED_FILE_TYPES):
            with contextlib.suppress(OSError, ValueError):
                if file.fileno() in descriptors:
                    file.flush()


def divert_open_logs(is_left_alone: Callable[[int, str], bool]) -> None:
    """Give stand-ins to the files that are open already."""
    paths = _open_logs(is_left_alone)
    _flush(paths)
    for descriptor, path in paths.items():
        memory = open_stand_in(path, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_CREAT)
        os.lseek(memory, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        replace_descriptor(descriptor, memory)


def restore_real_files() -> None:
    """Put the real files in the place of all stand-ins, at the position that the other workers have in them."""
    if not _path_numbers:
        return
    paths = {descriptor: path for descriptor, _ in open_descriptors() if (path := real_path(descriptor))}
    _flush(paths)
    for descriptor, path in paths.items():
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        with contextlib.suppress(OSError):  # its folder is gone, and with it the file of the others
            real = posix.open(path, flags | os.O_CREAT, 0o666)
            os.lseek(real, min(os.lseek(descriptor, 0, os.SEEK_CUR), os.fstat(real).st_size), os.SEEK_SET)
            replace_descriptor(descriptor, real)


def move_to_ends() -> None:
    """This worker becomes the main one: let it write behind the lines of the lost one, in logs that all have opened."""

    def is_at_end(descriptor: int, _: str) -> bool:
        appends = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
        return bool(appends) or os.lseek(descriptor, 0, os.SEEK_CUR) >= os.fstat(descriptor).st_size

    paths = _open_logs(is_at_end)
    _flush(paths)  # such as a header, which belongs where the lost worker has written the same
    for descriptor in paths:
        os.lseek(descriptor, 0, os.SEEK_END)
