"""Decides by their names which files belong to which split; it reads none.

A word of a file's name or folder says so, as in `datasets`: `train-00000-of-00002.parquet`, `fineweb_val_000000.bin`,
`test/rows.jsonl`. But such words have other meanings, as in `dev_docs.jsonl` or `test_models.py`, so the names of the
other files count, too.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from elaswave.base.grouping import grouped
from elaswave.config.suffixes import (
    COMPANION_SUFFIXES,
    COMPRESSIONS,
    FORMATS,
    PLAIN_SUFFIXES,
    TOKEN_SUFFIXES,
    suffix_of,
)
from elaswave.engines.pipeline.data.token_folders import in_words
from elaswave.errors import ConfigError

TRAIN = "train"
SPLIT_WORDS = {
    **dict.fromkeys(("train", "training"), TRAIN),
    **dict.fromkeys(("validation", "valid", "dev", "val"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
FILLERS = {"data", "dataset", "of", "part", "set", "shard", "split"} | {
    suffix[1:] for suffix in (*COMPRESSIONS, *FORMATS, *PLAIN_SUFFIXES, *TOKEN_SUFFIXES)
}
"""Words of a name that say nothing about the content."""
WORD = re.compile(r"[^-._ 0-9/]+")
SHARD_OF_SPLIT = re.compile(r"(\w+)-\d{5}-of-\d{5}")  # as the Hub names files; the split may be `train_sft`
DESCRIPTION = re.compile(
    r"(readme|licen[cs]e|notice|citation|requirements)(\.md|\.txt)?|dataset_infos?\.json|dataset_dict\.json",
    re.IGNORECASE,
)
FEW = 5  # files that may come with a corpus; more of them are a tree of their own
NAME_THE_FILES = "name the files to train by a pattern or in data.blend, and those to hold out in data.held_out_path"


class Name(NamedTuple):
    """What the path of a file says about its split.

    Attributes:
        split: empty if it has no word for one.
        others: the other words in that part of the path; without a split, all of its words.
        is_last: whether no other word follows that for the split.
    """

    split: str
    others: tuple[str, ...] = ()
    is_last: bool = True


Names = Mapping[Path, Name]
Splits = Mapping[str, list[Path]]


def name_of(path: str) -> Name:
    """Parse a file's path, relative to its data set's folder, for a word that names a split."""
    parts = path.split("/")
    shard = SHARD_OF_SPLIT.match(parts[-1])
    if shard and name_of(shard[1]).split:
        return Name(SPLIT_WORDS.get(shard[1].lower(), shard[1]))
    for words in map(_words, parts):
        for position, word in enumerate(words):
            if word in SPLIT_WORDS:
                return Name(SPLIT_WORDS[word], words[:position] + words[position + 1 :], position == len(words) - 1)
    return Name("", _words(path))


def _words(text: str) -> tuple[str, ...]:
    return tuple(word for word in WORD.findall(text.lower()) if word not in FILLERS)


def is_companion(file: Path) -> bool:
    """Return whether a file is of a kind that comes with a data set, and has none of its data."""
    return file.suffix.lower() in COMPANION_SUFFIXES or bool(DESCRIPTION.fullmatch(file.name))


def by_words(names: Names) -> Splits:
    """Group files by the split that they name, which is empty for those of none."""
    return grouped((name.split, file) for file, name in names.items())


def held_out_files(splits: Splits, split: str, path: Path) -> list[Path]:
    """Return the files of a held-out split. If that has no name, all must be of one split."""
    known = ", ".join(filter(None, splits)) or "none"
    if not split:
        if len(splits) > 1 and not all(map(_is_for_training, splits)):
            raise ConfigError("data.path", str(path), f"has the splits {known}; name one in data.held_out_split")
        return sorted(file for files in splits.values() for file in files)
    if chosen := splits.get(split) or splits.get(SPLIT_WORDS.get(split.lower(), split)):
        return chosen
    raise ConfigError("data.held_out_split", split, f"{path} has no such split; it has {known}")


def trained_files(splits: Splits, path: Path) -> list[Path]:
    """Return the files to train; raise ConfigError if there is a doubt about one."""
    if len(splits) == 1 or all(map(_is_for_training, splits)):
        return [file for files in splits.values() for file in files]
    candidates = [TRAIN] if TRAIN in splits else [split for split in splits if split and _is_for_training(split)]
    known = ", ".join(filter(None, splits))
    if candidates and "" in splits:
        remedy = f"put the word of its split into each name, or {NAME_THE_FILES}"
        raise ConfigError(
            "data.path", str(path), f"has the splits {known}, and of none {in_words(splits[''])}; {remedy}"
        )
    if len(candidates) != 1 and "" not in splits:
        why = f"has the splits {known}, and none is {TRAIN}; name the folder of one, or a pattern of its files"
        raise ConfigError("data.path", str(path), why)
    return splits[candidates[0] if candidates else ""]


def _is_for_training(split: str) -> bool:
    """Return whether a split's name is empty or has a word for training, as `train_sft` has."""
    return not split or name_of(split).split == TRAIN


def splits_of_data(names: Names, path: Path) -> Splits:
    """Group files of rows or of tokens for a training; raise ConfigError for a name that may mean a split or not.

    Where the training's files are not named so, `test.jsonl` is a split, and so is `web_val.bin` beside `web.bin`.
    `dev_docs.jsonl` is none.
    """
    splits = by_words(names)
    if "" not in splits or any(split and _is_for_training(split) for split in splits):
        return splits
    known = {word for file in splits[""] for word in names[file].others}

    def split_of(file: Path, name: Name) -> str:
        is_like_others = known.issuperset(name.others)
        if name.split and is_like_others != name.is_last:
            remedy = f"rename it, or {NAME_THE_FILES}"
            raise ConfigError("data.path", str(path), f"{file} may be of the split {name.split}, or not; {remedy}")
        return name.split if is_like_others else ""

    return grouped((split_of(file, name), file) for file, name in names.items())


def splits_of_texts(names: Names, root: Path) -> Splits:
    """Group text files by split, cautiously, as code and books may have "test" or "dev" in any name.

    The key "" has the files of no split. Beside clear splits, companions such as a README are dropped.
    """
    splits = dict(by_words(names))
    if len(splits) == 1:
        return splits
    others = [file for file in splits.pop("", ()) if not DESCRIPTION.fullmatch(file.name)]
    suffixes = set(map(suffix_of, splits.get(TRAIN, ())))
    only_companions = len(others) <= FEW and all(is_companion(x) and suffix_of(x) not in suffixes for x in others)
    if TRAIN in splits and len(splits) > 1 and only_companions:
        return splits
    # Among other names, only plain texts have splits: those that are named like the training's, or by the word alone.
    plain = {
        file: name for file, name in names.items() if name.split and suffix_of(file) in (*PLAIN_SUFFIXES, *FORMATS)
    }
    train_words = {name.others for name in plain.values() if name.split == TRAIN}
    certain = {
        x: name for x, name in plain.items() if name.others in train_words or (not name.others and x.parent == root)
    }
    splits = dict(by_words(certain))
    if splits.keys() <= {TRAIN}:
        return {"": list(names)}
    others = [file for file in names if file not in certain]
    if TRAIN not in splits or len(others) > len(splits[TRAIN]) + FEW:
        trained = [*splits.get(TRAIN, ()), *others]
        return splits | {TRAIN: trained} if trained else splits
    return splits | grouped(("", file) for file in others if not is_companion(file))


def left_out_in_words(splits: Splits, chosen: Sequence[Path]) -> list[str]:
    """Return a phrase for the user about each split that is not among the chosen files."""
    kept = set(chosen)
    return [f"the split {split} ({in_words(files)})" for split, files in splits.items() if files[0] not in kept]
