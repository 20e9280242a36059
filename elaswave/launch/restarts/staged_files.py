"""Replaces a user's file only when its new content is complete, and otherwise behaves like writing to it.

The content is written in a hidden folder beside the file, and renamed. Where the file's inode must stay, as for hard
links, the complete new file holds the name while its content is copied into that inode.

- A regular file keeps its mode, owner and extended attributes. One that replaces another is flushed to the disk first.
- A symbolic link stays, and its target is replaced.
- One of several hard links, or a file that this process has open, keeps its inode. If the process is killed during that
  copy, its agent completes it.
- A pipe, a device, or a file in a folder that can't be written is written in place.
- At a mount point, or on a file system that can't rename, the complete file is copied over the old one. A kill can cut
  that copy.
"""

import contextlib
import hashlib
import os
import shutil
import stat
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from elaswave.base.files import flush_to_disk

INODE = "inode"  # in the staging folder: a hard link to the file that is being filled


def target_of(path: str) -> Path | None:
    """Return the file that a write to `path` creates or replaces.

    Return None if the path must be written directly, or can't be written.
    """
    try:
        target = Path(os.path.realpath(path))
        if not os.path.exists(path):
            can_be_created = os.path.basename(path) and os.path.isdir(os.path.dirname(path) or ".")
            return target if can_be_created and not target.is_symlink() else None
        return target if target.is_file() and target.samefile(path) and os.access(path, os.W_OK) else None
    except OSError, ValueError:
        return None


def hidden_beside(target: Path, key: str, suffix: str) -> Path:
    """Return a hidden path beside `target` that matches no pattern of the script, the same for the same `key`."""
    digest = hashlib.sha256(os.fsencode(f"{target.name}/{key}")).hexdigest()[:12]
    return target.with_name(f".elaswave-{digest}.{suffix}")


@dataclass(frozen=True, slots=True)
class StagedFile:
    target: Path
    folder: Path

    def prepare(self, name: str) -> Path:
        """Create the staging folder, and return the path to write to; raises OSError.

        The path has the stem of `name`, which `torch.save` puts into the file.
        """
        self.clean_up()  # after a writer that was lost with its node
        self.folder.mkdir(mode=0o700)
        stem = name.rpartition(".")[0] if "." in name else name
        staged = self.folder / f"{stem}.partial"
        staged.touch()  # raises now if the file can't be created
        staged.unlink()  # mounts of object stores can't write to an existing file
        return staged

    def publish(self, staged: Path, keep_old: Callable[[Path, bool], None] | None = None) -> None:
        """Put the complete `staged` file in the place of the target.

        `keep_old` gets the file that is about to be replaced, and whether its inode will be overwritten.
        """
        try:
            old = self.target.stat()
        except FileNotFoundError:
            self._move(staged)
            return
        keeps_inode = not _copy_attributes(self.target, old, staged) or old.st_nlink > 1 or _is_open(old)
        with contextlib.suppress(OSError):  # not every file system can
            flush_to_disk(staged)
        if keep_old is not None:
            keep_old(self.target, keeps_inode)
        if keeps_inode:
            try:
                os.link(self.target, self.folder / INODE)
            except OSError:
                shutil.copyfile(staged, self.target)
                return
        self._move(staged)

    def _move(self, staged: Path) -> None:
        """Put the completely written temporary file in place of the target: by an atomic rename, or else by a copy."""
        try:
            staged.replace(self.target)
        except OSError:  # the file is a mount point, or its file system can't rename
            shutil.copyfile(staged, self.target)

    def is_unpublished(self) -> bool:
        """Return whether the new content still lies in the staging folder, and has not been renamed to the target."""
        return any(self.folder.glob("*.partial"))

    def clean_up(self) -> None:
        """Complete a replacement that has begun, and remove the folder; also for a writer that was killed."""
        inode = self.folder / INODE
        # `publish` has linked the old inode here if it must stay: fill it with the new content, and restore its name.
        if inode.exists() and self.target.exists() and not inode.samefile(self.target):
            shutil.copyfile(self.target, inode)
            flush_to_disk(inode)
            inode.replace(self.target)
        shutil.rmtree(self.folder, ignore_errors=True)


def _copy_attributes(source: Path, status: os.stat_result, destination: Path) -> bool:
    """Copy a file's owner, mode and extended attributes, such as access lists; return whether that has worked."""
    try:
        present = destination.stat()
        if present.st_mode != status.st_mode:
            destination.chmod(stat.S_IMODE(status.st_mode))
        if (present.st_uid, present.st_gid) != (status.st_uid, status.st_gid):
            os.chown(destination, status.st_uid, status.st_gid)
        wanted = _extended_attributes(source)
        inherited = _extended_attributes(destination)
        for name in inherited.keys() - wanted.keys():
            os.removexattr(destination, name)
        for name, value in wanted.items() - inherited.items():
            os.setxattr(destination, name, value)
    except OSError:
        return False
    return True


def _extended_attributes(path: Path) -> dict[str, bytes]:
    """Return a file's extended attributes, without those in which Lustre and the like describe the inode itself."""
    try:
        names = os.listxattr(path)
    except OSError:
        return {}
    return {name: os.getxattr(path, name) for name in names if name.startswith(("user.", "system.", "security."))}


def _is_open(status: os.stat_result) -> bool:
    """Return whether this process has the file open, as with `NamedTemporaryFile`.

    The script may then read the new content through that descriptor, so the file's inode must stay.
    """
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(int(descriptor)), status):
                return True
    return False
