"""Files in object stores, through fsspec. There is no rename, but a file appears complete or not at all.

A store can be unreachable for a while. `is_file` and `is_dir` of a remote path then say no, which would make a job
start over or delete good checkpoints, so listings go through this module, which raises.
"""

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from elaswave.errors import ElasWaveError

REQUESTS_AT_ONCE = 20  # fsspec would start over a thousand, which time out in the queue for a connection


class StoreError(ElasWaveError, OSError):
    """A store is unreachable, or refuses a request."""


@contextmanager
def accessing(place: Path, verb: str = "read") -> Iterator[None]:
    """Each store's package has errors of its own; only FileNotFoundError is common to all."""
    try:
        yield
    except (FileNotFoundError, StoreError):
        raise
    except Exception as error:
        raise StoreError(f"{place} cannot be {verb}: {type(error).__name__}: {error}") from error


def upload(file: Path, target: Path) -> None:
    """Copy a local file to a remote place, where it replaces an older one."""
    remote: Any = target
    with accessing(target, "written"):
        remote.fs.makedirs(remote.parent.path, exist_ok=True)
        asks = "overwrite" in inspect.signature(remote.fs.put_file).parameters  # Azure's refuses otherwise
        remote.fs.put_file(str(file), remote.path, **({"overwrite": True} if asks else {}))


def read_in_each(parent: Path, folder_name: re.Pattern[str], file_name: str) -> dict[Path, bytes | None]:
    """A small file of each subfolder with such a name; None where it is missing. They are requested concurrently."""
    remote: Any = parent
    with accessing(parent):
        try:
            names = [path.rstrip("/").rpartition("/")[2] for path in remote.fs.ls(remote.path, detail=False)]
        except (FileNotFoundError, NotADirectoryError):
            return {}
        folders = [remote / name for name in names if folder_name.fullmatch(name)]
        contents = {}
        for first in range(0, len(folders), REQUESTS_AT_ONCE):
            batch = folders[first : first + REQUESTS_AT_ONCE]
            paths = [(folder / file_name).path for folder in batch]
            whole = [None] * len(batch)  # by ranges, as `cat` takes names for patterns
            contents.update(zip(batch, remote.fs.cat_ranges(paths, whole, whole, on_error="return"), strict=True))
            for content in map(contents.get, batch):
                if isinstance(content, Exception) and not isinstance(content, FileNotFoundError | NotADirectoryError):
                    raise content
    return {folder: content if isinstance(content, bytes) else None for folder, content in contents.items()}
