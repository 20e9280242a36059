"""Reads a source's `files`, and matches paths with its `exclude`."""

import glob
import os
import re
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

from elaswave.base.bundled import path_or_bundled
from elaswave.base.encoding import read_text
from elaswave.errors import ConfigError

LIST_BYTES_MAX = 64 << 20
ENTRY = re.compile(r"""\s*(?:"(.+?)"|'(.+?)'|([^#\s].*?))\s*,?(?:\s+#.*)?""")  # perhaps with quotes, comma or comment
SHOWN_CHARACTERS = 200


def listed_paths(key: str, files: str | Sequence[str], exclude: Sequence[str] = ()) -> list[Path]:
    """Return the paths that a value of `files` lists, in its order.

    Raises ConfigError, which names `key`, for one that leads to nothing and is not excluded.
    """
    if isinstance(files, str):
        entries, folders = _entries_in(key, files), [path_or_bundled(files).parent, Path()]
    else:
        entries, folders = dict(enumerate(files, 1)), [Path()]
    paths = []
    for number, entry in entries.items():
        spellings = dict.fromkeys([os.path.expanduser(entry), entry.replace("\\", "/")])
        candidates = [folder / spelling for folder in folders for spelling in spellings]
        path = next(filter(_leads_to_files, candidates), None)
        path = path or next((path for path in candidates if is_excluded(path, exclude)), None)
        if path is None and isinstance(files, str):
            why = f"line {number} has {entry[:SHOWN_CHARACTERS]!r}, which is neither beside the list nor in the working"
            raise ConfigError(key, files, f"{why} folder; write one path a line")
        if path is None:
            raise ConfigError(key, entry, "no such file or folder; correct the path")
        paths.append(path)
    return paths


def first_listed(name: str) -> str:
    """Return the first path in a text file that lists some, whose suffix tells their source."""
    return next(iter(_entries_in("files", name).values()))


def _entries_in(key: str, name: str) -> dict[int, str]:
    """Return the paths in a text file, by the numbers of their lines."""
    path = path_or_bundled(name)
    try:
        if path.stat().st_size > LIST_BYTES_MAX or not path.is_file() or "\0" in (text := read_text(path)):
            raise ValueError("it is no text file with one path a line; give the data itself as path")
    except (OSError, ValueError) as error:
        raise ConfigError(key, name, f"cannot be read as a list of files: {error}") from error
    matches = enumerate(map(ENTRY.fullmatch, text.split("\n")), 1)
    if entries := {number: match[1] or match[2] or match[3] for number, match in matches if match}:
        return entries
    raise ConfigError(key, name, "lists no file; write one path a line")


def _leads_to_files(path: Path) -> bool:
    """Return whether a path exists, is a prefix of Megatron's files, or is a pattern with a match."""
    return os.path.exists(path) or os.path.exists(f"{path}.bin") or any(glob.iglob(str(path), recursive=True))


def is_excluded(file: str | Path, exclude: Sequence[str]) -> bool:
    """Return whether an entry of `exclude` matches a file's path, the end of that path, or a folder above the file."""
    return bool(exclude and _pattern_of(tuple(exclude), os.getcwd()).match(os.path.abspath(file)))


@lru_cache
def _pattern_of(exclude: tuple[str, ...], working_folder: str) -> re.Pattern[str]:
    forms = dict[str, None]()
    for entry in exclude:
        name = os.path.normpath(os.path.expanduser(entry.replace("\\", "/")))
        for pattern in (name, glob.escape(name)):
            whole = os.path.normpath(os.path.join(glob.escape(working_folder), pattern))
            forms |= dict.fromkeys([whole, f"{whole}/**", f"{whole}.bin", f"**/{pattern}"])
    return re.compile("|".join(glob.translate(form, recursive=True, include_hidden=True) for form in forms))
