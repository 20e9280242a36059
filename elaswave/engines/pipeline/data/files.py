"""Finds the files that a path names, and accounts for each: it is read, or left out and named, or refused.

A path is a file, a folder, or a pattern of `glob`. Two settings leave files out: `data.source` those that are not of
its kind, and the choice of a split those of the others. The splits of a saved `DatasetDict` are its folders.
"""

import contextlib
import glob
import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from elaswave.config.suffixes import (
    COMPRESSIONS,
    FORMATS,
    PLAIN_SUFFIXES,
    TOKEN_SUFFIXES,
    format_of,
    is_table,
    suffix_of,
)
from elaswave.engines.pipeline.data import splits
from elaswave.engines.pipeline.data.splits import DESCRIPTION, FEW, NAME_THE_FILES, TRAIN, is_companion
from elaswave.engines.pipeline.data.token_folders import corpus_among, in_words
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.data.text_files import is_text, wrapper_format

Tell = Callable[[str], None]
"""A function that tells the user a line about the data."""

EVERY_SPLIT = "*"
INDEX_SUFFIXES = (".idx", ".index", ".loss", ".metadata")  # of files that describe the token file beside them
OF_TOOLS = ("__pycache__", "__MACOSX", "lost+found")  # folders that are left out like hidden ones
SETTINGS_BYTES_MAX = 1 << 20  # of a JSON file that only describes the data
KINDS = {
    "text": "texts",
    "tokens": f"tokens in files of {', '.join(TOKEN_SUFFIXES)}",
    "datasets": f"rows in files of {', '.join(FORMATS)}",
}


def ignore(line: str) -> None:
    """Tell nobody."""


def files_of(source: str, path: Path, split: str, tell: Tell) -> list[Path]:
    """Return the files of a split of the data at `path`, in order of their names.

    Args:
        split: `TRAIN`, `EVERY_SPLIT`, the name of a held-out split, or empty for files that must be of one.
    """
    # Megatron names the prefix of its two files, and puts its cache into a folder of that very name.
    is_prefix = not path.exists() or (path.is_dir() and Path(f"{path}.idx").exists())
    if source == "tokens" and is_prefix and Path(f"{path}.bin").exists():
        path = Path(f"{path}.bin")
    found = _found_at(source, path)
    if source == "text" and _are_tables(found):
        source = "datasets"
    files = found if found == [path] else _data_among(source, found, path, tell)
    if split == EVERY_SPLIT:
        return files
    root = path if path.is_dir() else Path(os.path.commonpath({file.parent for file in files}))
    by_split = _by_split(source, files, path, root, split)
    kept = set(splits.trained_files(by_split, path) if split == TRAIN else splits.held_out_files(by_split, split, path))
    chosen = [file for file in files if file in kept]
    unread = _unread(source, found, {file for group in by_split.values() for file in group})
    _check_nothing_is_missed(source, chosen, unread, path, root)
    left_out = splits.left_out_in_words(by_split, chosen) + [f"what is no data ({in_words(unread)})"] * bool(unread)
    if left_out and split == TRAIN:
        tell(f"leaves out {'; '.join(left_out)}")
    return chosen


def _found_at(source: str, path: Path) -> list[Path]:
    """Return all that a path names. If a file has that very name, it is no pattern."""
    is_pattern = not path.exists() and re.search(r"[*?[]", str(path))
    matches = [Path(name) for name in sorted(glob.glob(str(path), recursive=True))] if is_pattern else [path]
    try:
        # `**` matches a folder, and its files.
        found = dict.fromkeys(file for match in matches for file in _below(match, match, set()))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError("data.path", str(path), f"cannot be read: {error}") from error
    return sorted(found) if source == "text" else list(found)


def _below(path: Path, top: Path, linked: set[Path]) -> Iterator[Path]:
    """Yield the files below a folder, or a file itself. A hidden folder stands for its files.

    Args:
        linked: the folders outside of `top` to which a link has led already.
    """
    if not path.is_dir() or (path != top and _is_hidden(path)):
        yield path
        return
    if path != top and path.is_symlink():
        target = path.resolve()
        if target in linked or target.is_relative_to(top.resolve()) or top.resolve().is_relative_to(target):
            return  # its files are there under another name, or it leads in a circle
        linked.add(target)
    if (path / "dataset_dict.json").exists():
        names = json.loads((path / "dataset_dict.json").read_bytes())["splits"]
    elif (path / "state.json").exists() and (path / "dataset_info.json").exists():
        # Other files in a folder of `save_to_disk` are caches of `map`.
        names = [entry["filename"] for entry in json.loads((path / "state.json").read_bytes())["_data_files"]]
    else:
        names = sorted(os.listdir(path))
    for name in names:
        yield from _below(path / name, top, linked)


def _is_hidden(path: Path) -> bool:
    return path.name.startswith(".") or path.name in OF_TOOLS


def _are_tables(found: Sequence[Path]) -> bool:
    """Return whether files are a data set of rows, and no tree of texts or code that has a table here and there."""
    named = [file for file in found if not _is_hidden(file) and not DESCRIPTION.fullmatch(file.name)]
    others = [file for file in named if not is_table(file)]
    has_rows = any(suffix_of(file) in (".arrow", ".jsonl", ".ndjson", ".parquet") for file in named)
    return len(others) < len(named) and len(others) <= FEW * has_rows and all(map(is_companion, others))


def _data_among(source: str, found: Sequence[Path], path: Path, tell: Tell) -> list[Path]:
    """Return those `found` files that hold data of the kind `source`; raise ConfigError if there are none."""
    # Hidden files count only if nothing else was found and they lie beside `path`: then its pattern asked for them.
    files = [file for file in found if not _is_hidden(file)] or [file for file in found if file.parent == path.parent]
    if source == "text":
        files = [file for file in files if _is_document(file)]
    elif source == "tokens":
        named = [file for file in files if file.suffix not in INDEX_SUFFIXES and not DESCRIPTION.fullmatch(file.name)]
        arrays = [file for file in named if file.suffix.lower() in TOKEN_SUFFIXES]
        files = corpus_among(arrays if path.is_dir() else named, path, tell)
    else:
        files = [file for file in files if format_of(file) and not DESCRIPTION.fullmatch(file.name)]
        files = [*filter(is_table, files)] or files  # a .txt beside tables is a note
        # Beside another format, a .json with one object is metadata. Among .json files alone, it may be a row.
        if any(file.suffix.lower() != ".json" for file in files):
            files = [file for file in files if not _is_one_object(file)]
    if not files:
        why = "this folder holds no" if path.is_dir() else "no file matches this pattern that holds"
        raise ConfigError("data.path", str(path), f"{why} {KINDS[source]}" + f", only {in_words(found)}" * bool(found))
    return files


def _is_document(file: Path) -> bool:
    """Return whether a file is a text to train. Any .txt counts, so that a broken one is reported, not skipped."""
    if file.suffix.lower() in COMPRESSIONS:  # skipped if its unpacked copy lies beside it
        return suffix_of(file) in PLAIN_SUFFIXES and not file.with_suffix("").exists()
    return suffix_of(file) == ".txt" or (file.is_file() and not wrapper_format(file) and is_text(file))


def _is_one_object(file: Path) -> bool:
    """Return whether a file is one small JSON object, such as the statistics of a data set."""
    with contextlib.suppress(OSError, ValueError, RecursionError):
        if file.suffix.lower() == ".json" and file.stat().st_size <= SETTINGS_BYTES_MAX:
            return isinstance(json.loads(file.read_bytes()), dict)
    return False


def _by_split(source: str, files: Sequence[Path], path: Path, root: Path, split: str) -> splits.Splits:
    """Group files by the split that their paths name. The rules depend on `source` and on the wanted `split`."""
    if (path / "dataset_dict.json").exists():
        return splits.by_words({file: splits.Name(file.parent.name) for file in files})
    names = {file: _name_of(file, root) for file in files}
    if source == "text":
        return splits.splits_of_texts(names, root)
    return splits.splits_of_data(names, path) if split == TRAIN else splits.by_words(names)


def _name_of(file: Path, root: Path) -> splits.Name:
    """Parse a file's path below `root` for the split that it names."""
    return splits.name_of(str(file).removeprefix(f"{root}/"))


def _unread(source: str, found: Sequence[Path], data: set[Path]) -> list[Path]:
    """Return the `found` files that aren't `data`, except token files' indices and masks; see `corpus_among`."""
    of_tokens = (*TOKEN_SUFFIXES, *INDEX_SUFFIXES) if source == "tokens" else ()
    return [file for file in found if file not in data and (file.suffix.lower() not in of_tokens or _is_hidden(file))]


def _check_nothing_is_missed(
    source: str, chosen: Sequence[Path], unread: Sequence[Path], path: Path, root: Path
) -> None:
    """Raise ConfigError if the chosen files are of several formats, or an unread one may have more of their data."""
    examples = {format_of(file): file for file in chosen}
    if source == "datasets" and (len(examples) > 1 or "" in examples):
        why = f"name a folder of save_to_disk, or files of one kind of {', '.join(FORMATS)}"
        raise ConfigError("data.path", str(path), f"has {in_words([*examples.values()])}; {why}")
    doubtful = [file for file in unread if not _is_hidden(file) and _may_have_data(source, file)]
    if source == "text" and len(doubtful) <= sum(not DESCRIPTION.fullmatch(file.name) for file in chosen):
        return  # a tree may have some documents and archives, but a folder of PDFs is no corpus of its README
    own_splits = {_name_of(file, root).split for file in chosen} if doubtful else ()
    if doubtful := [file for file in doubtful if _name_of(file, root).split in own_splits]:
        why = f"only {KINDS[source]} are read, which would leave out {in_words(doubtful)}"
        raise ConfigError("data.path", str(path), f"{why}; unpack or convert that, or {NAME_THE_FILES}")


def _may_have_data(source: str, file: Path) -> bool:
    """Return whether a skipped file may hold training data after all, as an archive or a partial download may."""
    if not file.is_file() or not file.stat().st_size:
        return False
    if file.with_suffix("").suffix and file.with_suffix("").exists():  # the index, checksum or archive of that file
        return False
    if source == "text":
        return bool(wrapper_format(file))
    if source == "tokens":
        return any(suffix.lower() in TOKEN_SUFFIXES for suffix in file.suffixes)
    return not is_companion(file) and not _is_one_object(file)
