"""Files in object stores, through fsspec, and in mounted ones. There is no rename, but a file appears when it is whole.

A store can be unreachable for a while. `is_file` and `is_dir` of a remote path then say no, which would make a job
start over or delete good checkpoints, so listings go through this module, which raises.

Each writer sends its tensors in one stream, without a copy in `TMPDIR`. A checkpoint is complete once it has its
`elaswave.json`.
"""

import os
import re
import shutil
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import batched
from pathlib import Path
from typing import IO, Any

from elaswave.base import files
from elaswave.errors import ElasWaveError
from elaswave.state.checkpoint import progress

REQUESTS_AT_ONCE = 20  # fsspec would start over a thousand, which time out in the queue for a connection


class StoreError(ElasWaveError, OSError):
    """A store is unreachable, or refuses a request."""


def is_remote(place: Path) -> bool:
    return hasattr(place, "fs")


@contextmanager
def accessing(place: Path, verb: str = "read") -> Generator[None]:
    """Turn errors in this context into StoreError, except FileNotFoundError.

    Each store's package has errors of its own; only FileNotFoundError is common to all.
    """
    try:
        yield
    except FileNotFoundError, StoreError:
        raise
    except Exception as error:
        raise StoreError(f"{place} cannot be {verb}: {type(error).__name__}: {error}") from error


def write(target: Path, content: Callable[[IO[bytes]], object]) -> None:
    """Send what a function writes to a store, where it replaces an older file unless the function raises."""
    destination: Any = target
    is_object_store = destination.fs.async_impl  # these show a file only once it is closed; others can rename one
    upload_path = (
        destination if is_object_store else destination.with_name(f".{destination.name}.{os.urandom(6).hex()}")
    )
    with accessing(target, "written"):
        file = _in_folder(target, lambda: destination.fs.open(upload_path.path, "wb"))
    try:
        progress.write_into(file, content)
        with accessing(target, "written"):
            file.close()
            if not is_object_store:
                destination.fs.mv(upload_path.path, destination.path)
    except BaseException:
        with suppress(Exception):  # the first error is the one to tell
            if is_object_store:
                _discard(file)
            else:
                file.close()
                delete(upload_path)
        raise


def _discard(file: Any) -> None:
    """Abort the upload of an open file, so that no partial object appears in the store."""
    try:
        file.discard()
    finally:
        file.closed = True  # closing would send the rest, and so complete it


def write_bytes(target: Any, content: bytes) -> None:
    with accessing(target, "written"):
        if is_remote(target):
            _in_folder(target, lambda: target.fs.pipe_file(target.path, content))
        else:
            _in_folder(target, lambda: target.write_bytes(content))


def copy(source: Any, target: Any) -> None:
    """Copy a file within one store; the store itself does that if it can."""

    def copy_file() -> None:
        if is_remote(target):
            with suppress(NotImplementedError):
                target.fs.cp_file(source.path, target.path)
                return
        with source.open("rb") as reading, target.open("wb") as writing:
            progress.write_into(writing, partial(shutil.copyfileobj, reading))

    with accessing(target, "written"):
        _in_folder(target, copy_file)


def move(source: Any, target: Any) -> None:
    """Move a file, in a store by copying and deleting it; a local folder that this empties is removed."""
    if is_remote(target):
        copy(source, target)
        with suppress(OSError):
            delete(source)
        return
    files.move_file(source, target)
    with suppress(OSError):
        source.parent.rmdir()


def _in_folder[Result](target: Any, create: Callable[[], Result]) -> Result:
    """Call `create`; if the target's folder is missing, make it and call `create` again.

    The folder isn't made beforehand: for S3 that means a bucket, which rights to a prefix don't allow.
    """
    try:
        return create()
    except FileNotFoundError:
        if is_remote(target):
            target.fs.makedirs(target.parent.path, exist_ok=True)
        else:
            target.parent.mkdir(parents=True, exist_ok=True)
        return create()


def delete(file: Any) -> None:
    with suppress(FileNotFoundError), accessing(file, "deleted"):
        if is_remote(file):
            file.fs.rm_file(file.path)
        else:
            file.unlink()


def delete_folder(folder: Any) -> None:
    with suppress(OSError), accessing(folder):
        folder.fs.rm(folder.path, recursive=True)
    for name in files_below(folder):  # the bulk deletion needs rights to the whole bucket, so it may have failed
        delete(folder / name)


def files_below(folder: Any) -> list[str]:
    """Return the paths of all files in a folder and its subfolders, relative to that folder."""
    with accessing(folder):
        if is_remote(folder):
            return [path.removeprefix(folder.path).lstrip("/") for path in folder.fs.find(folder.path)]
        return [str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()]


def read_start(file: Any, num_bytes: int) -> bytes:
    """Read at most so many bytes of a remote or local file, in one request, as the file may be replaced meanwhile."""
    with accessing(file):
        if is_remote(file):
            return file.fs.cat_file(file.path, start=0, end=num_bytes)
        with file.open("rb") as opened:
            return opened.read(num_bytes)


def names_in(folder: Any) -> list[str]:
    """Return the names of the entries of a remote or local folder; none if it is missing."""
    with accessing(folder):
        try:
            paths = folder.fs.ls(folder.path, detail=False) if is_remote(folder) else os.listdir(folder)
        except FileNotFoundError, NotADirectoryError:
            return []
    return [path.rstrip("/").rpartition("/")[2] for path in paths]


def read_in_each(parent: Path, folder_name: re.Pattern[str], file_name: str) -> dict[Path, bytes | None]:
    """Read a small file from each subfolder whose name matches; the content is None where the file is missing.

    The files are requested concurrently.
    """
    remote: Any = parent
    with accessing(parent):
        folders = [remote / name for name in names_in(parent) if folder_name.fullmatch(name)]
        contents = {}
        for batch in batched(folders, REQUESTS_AT_ONCE, strict=False):
            paths = [(folder / file_name).path for folder in batch]
            no_bounds = [None] * len(batch)  # open ranges; `cat` would read the names as glob patterns
            contents.update(
                zip(batch, remote.fs.cat_ranges(paths, no_bounds, no_bounds, on_error="return"), strict=True)
            )
            for content in map(contents.get, batch):
                if isinstance(content, Exception) and not isinstance(content, FileNotFoundError | NotADirectoryError):
                    raise content
    return {folder: content if isinstance(content, bytes) else None for folder, content in contents.items()}
