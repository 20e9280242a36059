"""Tells the files of tokens from those that their makers' tools put beside them, by the names that these tools give.

| tool | indices of samples, which a training caches | which tokens are targets |
|---|---|---|
| Megatron | `*_index.npy`, earlier `*_idx.npy` | |
| GPT-NeoX | `*_indexmap_*.npy` | `*_label_document.bin`, with -100 for the others |
| OLMo | `*indices*.npy` | `labels_mask*.npy` or `label_mask*.npy`, a boolean for each token |
| datatrove | | `*.ds.loss`, a boolean for each token |
"""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from elaswave.config.suffixes import TOKEN_SUFFIXES
from elaswave.errors import ConfigError

CACHE = re.compile(r".*(_index|_idx|_indexmap_.*|indices.*)\.npy")
MASK_NAMES = (
    (re.compile(r"(.*)token_ids(.*\.npy)"), r"\1labels_mask\2"),
    (re.compile(r"(.*)(?:token|input)_ids(.*\.npy)"), r"\1label_mask\2"),
    (re.compile(r"(.*)_document\.bin"), r"\1_label_document.bin"),
    (re.compile(r"(.*)_text_document\.bin"), r"\1_label_document.bin"),
    (re.compile(r".*\.ds"), r"\g<0>.loss"),
)
"""Patterns for the name of a file of tokens, each with the name of its mask."""
OTHER_ARRAY = re.compile(r"(?<![a-z])(masks?|labels?|offsets|lengths|lens|index|idx|position_ids)(?![a-z])")


def mask_of(file: Path) -> Path | None:
    """Return the file that says which tokens of this one are targets, if there is one."""
    names = (match.expand(name) for pattern, name in MASK_NAMES if (match := pattern.fullmatch(file.name)))
    return next(filter(Path.exists, map(file.with_name, names)), None)


def corpus_among(files: Sequence[Path], path: Path, tell: Callable[[str], None]) -> list[Path]:
    """Return the files of tokens among those of the folder or pattern `path`, without their caches and masks.

    Raises ConfigError if the names of the others leave a doubt that all hold tokens.
    """
    arrays = [file for file in files if file.suffix.lower() in TOKEN_SUFFIXES]
    if caches := [file for file in arrays if CACHE.fullmatch(file.name)]:
        tell(f"leaves out the indices of samples that a training has cached: {in_words(caches)}")
    companions = {*caches, *map(mask_of, arrays)}
    corpus = [file for file in arrays or files if file not in companions]
    remedy = "name the files of tokens by a pattern, or each in data.blend"
    doubtful = [file for file in corpus if OTHER_ARRAY.search(file.name.lower())]
    if 0 < len(doubtful) < len(corpus):
        why = f"by its name, {doubtful[0]} holds no tokens, and it is no mask of a known format; {remedy}"
        raise ConfigError("data.path", str(path), why)
    examples = {file.suffix.lower(): file for file in corpus}
    if len(examples) > 1 and path.is_dir():
        why = f"has files of several kinds, such as {in_words([*examples.values()])}; {remedy}"
        raise ConfigError("data.path", str(path), why)
    return corpus


def in_words(files: Sequence[Path]) -> str:
    """Name a few files, or the first and the last of many."""
    return ", ".join(map(str, files)) if len(files) <= 3 else f"{len(files):,} files, from {files[0]} to {files[-1]}"
