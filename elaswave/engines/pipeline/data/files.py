"""Finds the files that a path names, and chooses those of one split.

A path is a file, a folder, or a pattern of `glob`. A file belongs to a split if a word of its name or folder says so,
as in `datasets`: `train-00000-of-00002.parquet`, `fineweb_val_000000.bin`, `test/rows.jsonl`. The splits of a saved
`DatasetDict` are its folders.
"""

import glob
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from elaswave.base.grouping import grouped
from elaswave.engines.pipeline.data.text_files import find_texts, is_hidden
from elaswave.engines.pipeline.data.token_folders import TOKEN_SUFFIXES, corpus_among
from elaswave.errors import ConfigError

Tell = Callable[[str], None]
"""A function that tells the user a line about the data."""

TRAIN = "train"
EVERY_SPLIT = "*"
SPLIT_WORDS = {
    **dict.fromkeys(("train", "training"), TRAIN),
    **dict.fromkeys(("validation", "valid", "dev", "val"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
WORD = re.compile(r"[^-._ 0-9/]+")
SHARD_OF_SPLIT = re.compile(r"(\w+)-\d{5}-of-\d{5}")  # as the Hub names files; the split may be `train_sft`
DESCRIPTION = re.compile(r"(readme|license)(\.md|\.txt)?|dataset_infos?\.json|dataset_dict\.json", re.IGNORECASE)
INDEX_SUFFIXES = (".idx", ".index", ".loss", ".metadata")  # of files that describe the token file beside them


def ignore(line: str) -> None:
    """Tell nobody."""


def files_of(source: str, path: Path, split: str, tell: Tell) -> list[Path]:
    """Return the files of a split of the data at `path`, in order of their names.

    Args:
        split: `TRAIN`, `EVERY_SPLIT`, the name of a held-out split, or empty for files that must be of one.
    """
    files = _all_files(source, path, tell)
    if split == EVERY_SPLIT:
        return files
    splits = _by_split(source, path, files)
    names = ", ".join(filter(None, splits)) or "none"
    if split and split != TRAIN:
        if chosen := splits.get(split) or splits.get(SPLIT_WORDS.get(split.lower(), split)):
            return chosen
        raise ConfigError("data.held_out_split", split, f"{path} has no such split; it has {names}")
    if all(_is_for_training(name) for name in splits) or len(splits) == 1:
        return files
    if not split:
        raise ConfigError("data.path", str(path), f"has the splits {names}; name one in data.held_out_split")
    candidates = [name for name in splits if name and _is_for_training(name)] or [""]
    trained = TRAIN if TRAIN in splits else candidates[0]
    if trained != TRAIN and (len(candidates) > 1 or trained not in splits):
        why = f"has the splits {names}, and none is {TRAIN}; name the folder of one, or a pattern of its files"
        raise ConfigError("data.path", str(path), why)
    others = ", ".join(name or "files of no split" for name in splits if name != trained)
    tell(f"trains {f'the split {trained}' if trained else 'the files of no split'} alone, and leaves out {others}")
    return splits[trained]


def _all_files(source: str, path: Path, tell: Tell) -> list[Path]:
    """Return the files of all splits at `path`. If a file has that very name, it is no pattern."""
    # Megatron names the prefix of its two files, and puts its cache into a folder of that very name.
    is_prefix = not path.exists() or (path.is_dir() and Path(f"{path}.idx").exists())
    if source == "tokens" and is_prefix and Path(f"{path}.bin").exists():
        return [Path(f"{path}.bin")]
    is_pattern = not path.exists() and re.search(r"[*?[]", str(path))
    matches = [Path(name) for name in sorted(glob.glob(str(path), recursive=True))] if is_pattern else [path]
    # `**` matches a folder, and its files.
    files = list(dict.fromkeys(file for match in matches for file in _files_at(source, match)))
    if source == "text" and (is_pattern or path.is_dir()):
        folder = next(folder for folder in (path, *path.parents) if folder.is_dir())
        search = find_texts(folder, set(files))
        if search.skipped and search.texts:
            tell(search.summary(folder))
        files = list(search.texts)
    elif len(files) > 1:
        files = [file for file in files if file.suffix not in INDEX_SUFFIXES and not DESCRIPTION.fullmatch(file.name)]
    if source == "tokens" and (is_pattern or path.is_dir()):
        files = corpus_among(files, path, tell)
    if not files:
        what = {"text": "texts", "tokens": f"tokens in files of {', '.join(TOKEN_SUFFIXES)}"}.get(source, "files")
        why = f"this folder holds no {what}" if path.is_dir() else "no file matches this pattern"
        raise ConfigError("data.path", str(path), why)
    return files


def _files_at(source: str, path: Path) -> list[Path]:
    """Return the files that a source may read below a folder; for a file, the file itself."""
    if not path.is_dir():
        return [path]
    if source == "text":
        return list(path.rglob("*"))
    if source == "datasets" and (path / "dataset_dict.json").exists():
        splits = json.loads((path / "dataset_dict.json").read_bytes())["splits"]
        return [file for split in splits for file in _files_at(source, path / split)]
    if source == "datasets" and (path / "state.json").exists() and (path / "dataset_info.json").exists():
        # Other files in a folder of `save_to_disk` are caches of `map`.
        return [path / entry["filename"] for entry in json.loads((path / "state.json").read_bytes())["_data_files"]]
    files = [file for file in sorted(path.rglob("*")) if file.is_file() and not is_hidden(file, path)]
    return [file for file in files if source != "tokens" or file.suffix.lower() in TOKEN_SUFFIXES]


def _by_split(source: str, path: Path, files: Sequence[Path]) -> Mapping[str, list[Path]]:
    """Group files by the name of their split, which is empty for those of none."""
    if (path / "dataset_dict.json").exists():
        return grouped((file.parent.name, file) for file in files)
    root = str(path) if path.is_dir() else os.path.commonpath([file.parent for file in files])
    splits = grouped((_split_of(str(file).removeprefix(root)), file) for file in files)
    # Texts have any names, such as `test_models.py`, so they have splits only if all are named so.
    has_other_names = not all(DESCRIPTION.fullmatch(file.name) for file in splits.get("", ()))
    if source == "text" and (has_other_names or TRAIN not in splits):
        return {"": list(files)}
    return splits


def _split_of(name: str) -> str:
    """Return the split that a file's path names; empty if it names none."""
    shard = SHARD_OF_SPLIT.match(os.path.basename(name))
    if shard and _split_in(shard[1]):
        return SPLIT_WORDS.get(shard[1], shard[1])
    return _split_in(name)


def _split_in(name: str) -> str:
    """Return the split that the first such word in a name stands for; empty if there is none."""
    return next((SPLIT_WORDS[word] for word in WORD.findall(name.lower()) if word in SPLIT_WORDS), "")


def _is_for_training(split: str) -> bool:
    return not split or _split_in(split) == TRAIN
