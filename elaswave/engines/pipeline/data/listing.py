"""Lists the files of a source with their digests, once, so that all who open it later get the same ones."""

import re
from collections import Counter
from collections.abc import Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from elaswave.engines.pipeline.data.files import WHOLE_PATH, Choice, Tell, files_of
from elaswave.engines.pipeline.data.known_files import KnownFile, know
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.data.token_folders import mask_of

SOURCES_SHOWN = 8
READING_THREADS = 8  # most of their time is the latency of the storage


@dataclass(frozen=True, slots=True)
class Listing:
    """The files of one source.

    Attributes:
        masks: by the name of a file of tokens, the one that says which of them are targets.
        notes: what the user is to be told of the choice of these files.
        digest: that of its tokens, if it is known without reading them again.
        excluded: the files that `exclude` has left out.
    """

    files: tuple[KnownFile, ...]
    masks: Mapping[str, KnownFile] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    digest: str = ""
    excluded: tuple[str, ...] = ()


def listing_of(source: str, path: Path, split: str, whole_bytes: int = 0, choice: Choice = WHOLE_PATH) -> Listing:
    """List the files that `files_of` chooses. One that has at most an equal share of `whole_bytes` is read whole."""
    notes, excluded = list[str](), list[Path]()
    try:
        paths = files_of(source, path, split, notes.append, choice, excluded)
        masks = {str(file): mask for file in paths if source == "tokens" and (mask := mask_of(file))}
        digest = partial(know, whole_bytes_max=whole_bytes // (len(paths) + len(masks)))
        with ThreadPoolExecutor(READING_THREADS) as threads:
            apply = threads.map if len(paths) > 1 else map
            files = tuple(apply(digest, paths))
            known_masks = dict(zip(masks, apply(digest, masks.values()), strict=True))
        return Listing(files, known_masks, tuple(notes), excluded=tuple(map(str, excluded)))
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigError("data.path", str(path), f"cannot be read: {error}") from error


@contextmanager
def briefly(tell: Tell) -> Generator[Tell]:
    """Yield a function that tells the first lines of each kind about sources. The others are counted at the end."""
    counts = Counter[str]()
    last_lines = dict[str, str]()

    def tell_first(line: str) -> None:
        text = re.split(r"""['"]: """, line, maxsplit=1)[-1]  # behind the source's setting
        kind = " ".join(re.findall(r"[a-z]+", text)[:2])
        counts[kind] += 1
        last_lines[kind] = line
        if counts[kind] <= SOURCES_SHOWN:
            tell(line)

    yield tell_first
    for kind, line in last_lines.items():
        if (more := counts[kind] - SOURCES_SHOWN) > 0:
            tell(f"{more:,} more such lines, the last: {line}" if more > 1 else line)
