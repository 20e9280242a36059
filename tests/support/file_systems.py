"""The documented limits of file systems, imposed on a folder of this process. `make clusters` has real mounts."""

import builtins
import errno
import io
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import mock

WRITES = os.O_WRONLY | os.O_RDWR


class FileSystem(NamedTuple):
    """Each field is the error of an operation; 0 if it works."""

    rename_file: int = 0
    rename_empty_folder: int = 0
    rename_folder: int = 0
    link: int = 0
    rewrite: int = 0  # open a file that exists for writing, without truncating it
    overwrite: int = 0
    delete: int = 0

    @contextmanager
    def mounted(self, folder: Path) -> Iterator[None]:
        """No rename or link leads into the folder, or out of it."""

        def is_inside(path, dir_fd=None) -> bool:
            if isinstance(path, int):
                return False
            parent = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
            return Path(os.path.abspath(os.path.join(parent, os.fsdecode(path)))).is_relative_to(folder.absolute())

        def fail(code: int, path) -> None:
            if code:
                raise OSError(code, os.strerror(code), path)

        def rename(source, target, **_) -> None:
            fail(errno.EXDEV * (is_inside(source) != is_inside(target)), source)
            if is_inside(source) and os.path.isdir(source):
                fail(self.rename_folder if os.listdir(source) else self.rename_empty_folder, source)
            elif is_inside(source) and os.path.lexists(source):
                fail(self.rename_file, source)

        def link(source, target, **_) -> None:
            fail(errno.EXDEV * (is_inside(source) != is_inside(target)) or self.link * is_inside(target), source)

        def open_descriptor(path, flags, *_, dir_fd=None, **__) -> None:
            if flags & WRITES and not flags & os.O_EXCL and is_inside(path, dir_fd) and os.path.exists(path):
                fail(self.overwrite if flags & os.O_TRUNC else self.rewrite, path)

        def open_file(file, mode="r", *_, **__) -> None:
            if {*"wa+"} & {*mode}:
                open_descriptor(file, os.O_WRONLY | os.O_TRUNC * ("w" in mode))

        def delete(path, dir_fd=None) -> None:
            if is_inside(path, dir_fd) and (dir_fd is not None or os.path.lexists(path)):
                fail(self.delete, path)

        checks = {
            (os, "rename"): rename,
            (os, "replace"): rename,
            (os, "link"): link,
            (os, "open"): open_descriptor,
            (os, "unlink"): delete,
            (os, "remove"): delete,
            (io, "open"): open_file,
            (builtins, "open"): open_file,
        }
        with ExitStack() as stack:
            for (module, name), check in checks.items():
                stack.enter_context(mock.patch.object(module, name, _checked(getattr(module, name), check)))
            yield


def _checked(operation, check):
    def checked(*arguments, **options):
        check(*arguments, **options)
        return operation(*arguments, **options)

    return checked


_MOUNTPOINT = FileSystem(*[errno.ENOSYS] * 3, link=errno.EPERM, rewrite=errno.EPERM)
FILE_SYSTEMS = {
    "disk": FileSystem(),  # a volume of its own: rename(2)
    "gcsfuse": FileSystem(rename_folder=errno.EMFILE, link=errno.ENOSYS),  # a flat bucket: its docs/semantics.md
    "rclone": FileSystem(link=errno.ENOSYS, rewrite=errno.EPERM),  # without a cache: its vfs/vfs.md
    "mountpoint": _MOUNTPOINT,  # with --allow-overwrite and --allow-delete: its doc/SEMANTICS.md
    "mountpoint's defaults": _MOUNTPOINT._replace(overwrite=errno.EPERM, delete=errno.EPERM),
}
