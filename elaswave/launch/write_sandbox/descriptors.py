"""Points a sandboxed process's open files to private copies (stand-ins), and back to the real files once it trains.

- A text file, or one that was opened to append, continues at the end of the real file.
- A memory map of the same size, SQLite outside of a transaction, and a file with the same content continue in the real
  file.
- Of any other file, such as HDF5, Parquet, gzip, LMDB, or SQLite in WAL mode, the rest goes to `name.2.ext`, and a
  message says so.
"""

import contextlib
import ctypes
import fcntl
import filecmp
import gc
import io
import itertools
import mmap
import os
import shutil
import stat
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from elaswave.base.heap import live_instances
from elaswave.launch.worker.hidden_output import replace_descriptor
from elaswave.launch.write_sandbox.folder import original_of

BUFFERED_BINARY_TYPES = (io.BufferedWriter, io.BufferedRandom)
MAP_FIXED = 0x10
SQLITE_MAGIC = b"SQLite format 3\0"  # https://www.sqlite.org/fileformat.html
SQLITE_VERSION = slice(24, 40)  # a connection drops its cache when these bytes have changed

_diverted = set[int]()  # descriptors that were opened on the real file


def link_of(descriptor: int) -> str:
    return f"/proc/self/fd/{descriptor}"


def open_descriptors() -> Iterator[tuple[int, os.stat_result]]:
    """Yield each open descriptor but the standard streams, with the status of its file."""
    for descriptor in sorted(map(int, os.listdir("/proc/self/fd")))[3:]:
        try:
            yield descriptor, os.fstat(descriptor)
        except OSError:  # the descriptor that `listdir` itself used is closed by now
            continue


def _flags(descriptor: int) -> int:
    """Return a descriptor's access mode and append flag, with which its file can be opened again."""
    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)


def _open_logs(is_left_alone: Callable[[int, str], bool]) -> dict[int, str]:
    """Return the paths of the real files that are open for writing only, as logs are, by descriptor."""
    paths = dict[int, str]()
    for descriptor, status in open_descriptors():
        if stat.S_ISREG(status.st_mode) and status.st_nlink and _flags(descriptor) & os.O_ACCMODE == os.O_WRONLY:
            path = os.readlink(link_of(descriptor))
            if original_of(path) is None and not is_left_alone(descriptor, path):
                paths[descriptor] = path
    return paths


def _flush(descriptors: Collection[int], *, is_text_asked: bool = False) -> set[int]:
    """Flush Python's buffers for these descriptors before they are redirected; return those of plain text files.

    With `is_text_asked`, the caller needs that result, so files that `gc.freeze()` hides are searched, too.
    """
    files = _python_files(descriptors)
    unknown = {*descriptors} - {file.fileno() for file in files} - _diverted
    if is_text_asked and any(_flags(descriptor) == os.O_WRONLY for descriptor in unknown) and gc.get_freeze_count():
        # The search can't see frozen objects. They stay unfrozen, as freezing again would hide all newer ones, too.
        gc.unfreeze()
        files = _python_files(descriptors)
    for file in files:
        with contextlib.suppress(OSError):
            file.flush()
    texts = [file for file in files if isinstance(file, io.TextIOWrapper)]
    return {file.fileno() for file in texts if isinstance(file.buffer, BUFFERED_BINARY_TYPES)}  # and not compressed


def _python_files(descriptors: Collection[int]) -> list[Any]:
    """Return the buffered file objects that use these descriptors, found by searching Python's heap."""
    files = []
    for file in live_instances(io.TextIOWrapper, *BUFFERED_BINARY_TYPES) if descriptors else ():
        with contextlib.suppress(OSError, ValueError, AttributeError):
            if file.fileno() in descriptors:
                files.append(file)
    return files


def divert_open_logs(left_alone: Collection[int]) -> None:
    """Redirect the files that are open for writing only to private copies, so that a replay adds nothing to logs.

    The descriptors in `left_alone` stay as they are.
    """
    paths = _open_logs(lambda descriptor, _: descriptor in left_alone)
    _flush(paths)
    for descriptor, path in paths.items():
        with contextlib.suppress(OSError):  # it may have been opened with more rights than this process has
            stand_in = os.open(path, _flags(descriptor))
            if original_of(os.readlink(link_of(stand_in))) is None:  # the sandbox lets this process write there
                os.close(stand_in)
                continue
            os.lseek(stand_in, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            replace_descriptor(descriptor, stand_in)
            _diverted.add(descriptor)


@dataclass(frozen=True, slots=True)
class _Mapping:
    address: int
    size: int
    offset: int
    protection: int


@dataclass(slots=True)
class _OpenStandIn:
    """The sandbox's private copy of a file, which this process still has open or mapped for writing."""

    path: Path  # of the real file
    content: str  # where the stand-in can be read
    descriptors: list[int] = field(default_factory=list)
    mappings: list[_Mapping] = field(default_factory=list)

    @property
    def has_record_lock(self) -> bool:
        return any("POSIX" in Path(f"/proc/self/fdinfo/{descriptor}").read_text() for descriptor in self.descriptors)

    def fits_real_file(self) -> bool:
        """Return whether a writer can go on in the real file, after it has written to the sandbox's copy (stand-in).

        All that it remembers of the stand-in, such as an index, must hold for the real file.
        """
        if any(mapping.protection & mmap.PROT_WRITE for mapping in self.mappings):
            return not os.path.exists(self.content) or os.path.getsize(self.content) == self.path.stat().st_size
        header = _header(self.content)
        real_header = _header(self.path)
        is_database = header.startswith(SQLITE_MAGIC) and real_header.startswith(SQLITE_MAGIC)
        # SQLite drops its cache when it finds another version in the header, so it can go on in the real file.
        if is_database and header[SQLITE_VERSION] != real_header[SQLITE_VERSION]:
            return True
        return filecmp.cmp(self.content, self.path, shallow=False)

    def move_to(self, path: Path) -> None:
        """Point all descriptors and memory mappings of this sandboxed file to `path`, at the same positions."""
        for descriptor in self.descriptors:
            reopen(descriptor, path, os.lseek(descriptor, 0, os.SEEK_CUR))
        for mapping in self.mappings:
            with path.open("r+b") as file:
                map_shared(mapping.address, mapping.size, mapping.protection, file.fileno(), mapping.offset)


def restore_real_files() -> dict[Path, Path]:
    """Point all files that are open in the write sandbox to the real files, as the process leaves the sandbox.

    Return, by real path, the new names of the stand-ins (the sandbox's versions) that can't be continued there.

    Text, and whatever is appended, continues at the end of the real file. Any other file continues there only if its
    writer can't tell the difference. Otherwise, as with HDF5, Parquet or gzip, the stand-in becomes a file beside the
    real one: each of the two is then consistent in itself.
    """
    stand_ins = _open_stand_ins()
    descriptors = {descriptor for stand_in in stand_ins for descriptor in stand_in.descriptors}
    streams = _flush(descriptors, is_text_asked=True) | _diverted
    streams |= {number for number in descriptors if _flags(number) & os.O_APPEND}
    _diverted.clear()
    # The files of a database belong together, and its locks would not move to the real ones.
    locked_folders = {
        stand_in.path.parent for stand_in in stand_ins if stand_in.has_record_lock and stand_in.path.exists()
    }
    renamed = dict[Path, Path]()
    for stand_in in sorted(stand_ins, key=lambda stand_in: stand_in.path):
        path = stand_in.path
        with contextlib.suppress(FileNotFoundError):  # its folder is gone, and with it the file of the others
            if stand_in.descriptors and not stand_in.mappings and streams.issuperset(stand_in.descriptors):
                for descriptor in stand_in.descriptors:
                    reopen(descriptor, path, None)
                continue
            has_content = path.exists() and path.stat().st_size > 0
            if path.parent in locked_folders or (has_content and not stand_in.fits_real_file()):
                renamed[path] = shutil.copyfile(stand_in.content, _new_name(path, renamed))
            elif not has_content:
                shutil.copyfile(stand_in.content, path)
            stand_in.move_to(renamed.get(path, path))
    return renamed


def _open_stand_ins() -> list[_OpenStandIn]:
    """Return the stand-ins, the sandbox's versions of files, that this process has open or mapped for writing."""
    by_location = dict[str, _OpenStandIn]()
    for descriptor, status in open_descriptors():
        location = os.readlink(link_of(descriptor))
        is_written = stat.S_ISREG(status.st_mode) and _flags(descriptor) & os.O_ACCMODE != os.O_RDONLY
        if is_written and (path := original_of(location)) is not None:
            by_location.setdefault(location, _OpenStandIn(path, link_of(descriptor))).descriptors.append(descriptor)
    for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
        addresses, permissions, offset, *_, location = line.split(maxsplit=5)
        is_shared = permissions == "rw-s" or (permissions == "r--s" and location in by_location)
        if is_shared and (path := original_of(location)) is not None:
            start, stop = (int(address, 16) for address in addresses.split("-"))
            protection = mmap.PROT_READ | (mmap.PROT_WRITE if "w" in permissions else 0)
            mapping = _Mapping(start, stop - start, int(offset, 16), protection)
            by_location.setdefault(location, _OpenStandIn(path, location)).mappings.append(mapping)
    return [*by_location.values()]


def _header(path: str | Path) -> bytes:
    with open(path, "rb") as file:
        return file.read(SQLITE_VERSION.stop)


def reopen(descriptor: int, path: Path, position: int | None) -> None:
    """Point a descriptor to the file at `path`, at a position, or without one at the file's end."""
    real = os.open(path, _flags(descriptor) | os.O_CREAT, 0o666)
    os.lseek(real, position or 0, os.SEEK_END if position is None else os.SEEK_SET)
    replace_descriptor(descriptor, real)


def map_shared(address: int, size: int, protection: int, descriptor: int = -1, offset: int = 0) -> None:
    """Replace a shared memory mapping by one of a file, or else of new memory, at the same address."""
    map_memory = ctypes.CDLL(None).mmap
    map_memory.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    flags = mmap.MAP_SHARED | MAP_FIXED | (mmap.MAP_ANONYMOUS if descriptor < 0 else 0)
    map_memory(address, size, protection, flags, descriptor, offset)


def _new_name(path: Path, renamed: dict[Path, Path]) -> Path:
    """Return a free name beside `path`, such as `data.2.h5`, for content that can't be continued in the real file.

    `renamed` has the names chosen so far, so that a database's journal follows its database.
    """
    for old_path, new_path in renamed.items():
        if str(path).startswith(f"{old_path}-"):  # a database finds its journal by such a name
            return Path(str(path).replace(str(old_path), str(new_path), 1))
    names = (path.with_stem(f"{path.stem}.{number}") for number in itertools.count(2))
    return next(name for name in names if not os.path.lexists(name))


def move_to_ends() -> None:
    """Seek to the end of the open logs, as this worker becomes the main one.

    In logs that all workers have opened, it then writes after the lines of the failed main worker.
    """

    def is_at_end(descriptor: int, _: str) -> bool:
        appends = _flags(descriptor) & os.O_APPEND
        return bool(appends) or os.lseek(descriptor, 0, os.SEEK_CUR) >= os.fstat(descriptor).st_size

    paths = _open_logs(is_at_end)
    _flush(paths)  # first, so that a buffered header overwrites the failed worker's identical one
    for descriptor in paths:
        os.lseek(descriptor, 0, os.SEEK_END)
