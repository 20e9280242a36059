"""Applies a source's `files` and `exclude`; `path` only names the source in errors."""

from collections import Counter
from collections.abc import Callable, Sequence
from os.path import abspath
from pathlib import Path

from elaswave.config.file_lists import is_excluded, listed_paths
from elaswave.engines.pipeline.data.token_folders import in_words, mask_of
from elaswave.errors import ConfigError


def listed_files(
    path: Path, files: str | Sequence[str], exclude: Sequence[str], files_at: Callable[[Path], list[Path]]
) -> list[Path]:
    """Return the files of each path in a list; raise ConfigError for one that comes twice."""
    found = [file for entry in listed_paths("data.path", files, exclude) for file in files_at(entry)]
    if twice := [file for file, count in Counter(map(abspath, found)).items() if count > 1]:
        why = f"lists {twice[0]} twice; to train it more often, give it a weight of its own in data.blend"
        raise ConfigError("data.path", str(path), why)
    is_mixed = len({file.is_absolute() for file in found}) > 1  # then they would have no common folder
    return [file.absolute() for file in found] if is_mixed else found


def without_excluded(
    path: Path, found: Sequence[Path], exclude: Sequence[str], tell: Callable[[str], None], excluded: list[Path]
) -> list[Path]:
    """Return the files that `exclude` leaves, and add the others to `excluded`. Their masks go with them."""
    if not (named := [file for file in found if is_excluded(file, exclude)]):
        return list(found)
    excluded += named
    dropped = {*named, *map(mask_of, named)}
    if not (kept := [file for file in found if file not in dropped]):
        raise ConfigError("data.path", str(path), "exclude leaves none of its files; remove the source, or an entry")
    tell(f"excludes {in_words(named)}")
    return kept
