"""Finds out by trying what the storage of a folder can do. Mounted buckets lack much of what disks have.

gcsfuse on a flat bucket and Mountpoint for S3 can't rename folders, and rclone and s3fs only file by file. rclone with
a cache shows other nodes' files late.
"""

import errno
import os
import re
import shutil
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from elaswave.base.clock import Deadline
from elaswave.base.files import is_supported
from elaswave.launch.worker import sandbox_hooks
from elaswave.state.checkpoint import remote

TRIAL_PREFIX = ".elaswave-trial-"
MOUNTS = Path("/proc/self/mounts")
IMITATE_RENAMES = ("fuse.rclone", "fuse.s3fs")
"""File systems that rename a folder by copying it file by file, which no trial shows. rclone's cache may also lose what
is written there next."""
VISIBLE_S = 240.0  # for a file to reach another node: mounts upload after the file is closed, and cache listings
POLL_S = 0.25


class Abilities(NamedTuple):
    """The file operations that one node can do in one folder.

    Attributes:
        problem: why the node can't write there; empty if it can.
        renames: the node can rename a folder with files in it.
        overwrites: the node can replace the content of a file.
    """

    problem: str = ""
    renames: bool = False
    links: bool = False
    overwrites: bool = False
    deletes: bool = False


class UnseenFile(FileNotFoundError):
    """Raised if a file that another worker has written is not there for this worker, or not whole yet."""


def trial_name() -> str:
    return f"{TRIAL_PREFIX}{os.urandom(6).hex()}"


def try_folder(folder: Path) -> Abilities:
    """Find out by trying what this node can do in a folder.

    This leaves nothing behind that it can delete. A folder that is missing is not made.
    """
    try:
        return _try_store(folder) if remote.is_remote(folder) else _try_mount(nearest_existing(folder))
    except OSError as error:
        return Abilities(problem=error.strerror or str(error))


def _try_store(folder: Path) -> Abilities:
    """Test an object store by writing, listing and deleting a small file; raise OSError if the first two fail."""
    file = folder / trial_name()
    remote.write_bytes(file, b"1")
    remote.names_in(folder)
    return Abilities(overwrites=True, deletes=_succeeds(lambda: remote.delete(file)))


def _try_mount(folder: Path) -> Abilities:
    """Test which file operations work in a mounted folder; raise OSError if nothing can be written there."""
    with _trial_folder(folder) as trial:
        file = trial / "file"
        file.write_bytes(b"1")
        return Abilities(
            renames=renames(folder),
            links=_succeeds(lambda: os.link(file, trial / "link")),
            overwrites=_succeeds(lambda: file.write_bytes(b"2")),
            deletes=_succeeds(file.unlink),
        )


def _succeeds(operation: Callable[[], object]) -> bool:
    with suppress(OSError):
        operation()
        return True
    return False


@contextmanager
def _trial_folder(parent: Path) -> Generator[Path]:
    """Create a temporary folder in `parent` for this context, in which to test what the file system supports."""
    trial = parent / trial_name()
    trial.mkdir()
    try:
        yield trial
    finally:
        shutil.rmtree(trial, ignore_errors=True)


def nearest_existing(folder: Path) -> Path:
    folder = folder.absolute()
    return next(path for path in (folder, *folder.parents) if os.path.lexists(path))


def renames(folder: Path) -> bool:
    """Return whether folders in this one can be renamed; raises OSError if nothing can be written there."""
    if remote.is_remote(folder):
        return False
    # In the write sandbox, writes go to another disk, so that result must not be cached.
    return (_renames if sandbox_hooks.active.is_sandboxed() else _remembered_renames)(folder.absolute())


def _renames(folder: Path) -> bool:
    """Find out by trying whether this storage can rename a folder with a file in it."""
    with _trial_folder(nearest_existing(folder)) as trial:
        (trial / "empty").mkdir()
        if not rename_folder(trial / "empty", trial / "filled"):  # an empty one first, as files may be undeletable
            return False
        (trial / "filled/file").write_bytes(b"1")
        return rename_folder(trial / "filled", trial / "renamed")


_remembered_renames = lru_cache(maxsize=64)(_renames)


def rename_folder(source: Path, target: Path) -> bool:
    """Rename a folder, and return false if the file system can't."""
    if mount_kind(source) in IMITATE_RENAMES:
        return False
    try:
        return is_supported(lambda: os.rename(source, target))
    except OSError as error:
        if error.errno != errno.EMFILE:  # gcsfuse's answer for a folder with files
            raise
        return False


def are_on_one_mount(first: Path, second: Path) -> bool:
    """Return whether two folders are on one mount, so that a rename can lead from one to the other.

    Device numbers don't tell that: two mounts of one disk have the same.
    """
    name = trial_name()
    try:
        os.rename(first / name, second / name)  # the kernel compares the mounts before it looks for the file
    except OSError as error:
        return error.errno != errno.EXDEV
    return True


def is_fuse(folder: Path) -> bool:
    """Return whether a folder is on a FUSE file system, such as a mounted bucket. These cache for up to a minute."""
    return mount_kind(folder).startswith("fuse")


def mount_kind(folder: Path) -> str:
    """Return the type of a folder's file system, as the kernel names it; empty if the kernel doesn't tell."""
    path = Path(os.path.realpath(folder))
    with suppress(OSError):
        rows = (line.split() for line in os.fsdecode(MOUNTS.read_bytes()).splitlines())
        # A row is: device, mount point with octal escapes, type.
        kinds = {Path(re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), row[1])): row[2] for row in rows}
        return next((kinds[mount] for mount in (path, *path.parents) if mount in kinds), "")
    return ""


def check_files(folder: Path, sizes: Mapping[str, int]) -> None:
    """Raise UnseenFile unless these files have at least these sizes."""
    for name, size in sizes.items():
        with suppress(FileNotFoundError), remote.accessing(folder):
            if (folder / name).stat().st_size >= size:
                continue
        raise UnseenFile(f"{folder / name} is missing on {os.uname().nodename}; all nodes must share that folder")


def await_files(folder: Path, sizes: Mapping[str, int]) -> None:
    """Wait until files that other workers have written are visible here; raise UnseenFile after `VISIBLE_S`."""
    deadline = Deadline(VISIBLE_S)
    while not deadline.passed():
        with suppress(UnseenFile):
            return check_files(folder, sizes)
        time.sleep(POLL_S)
    return check_files(folder, sizes)
