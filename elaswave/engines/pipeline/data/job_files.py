"""The files that a job trains and evaluates. Its first worker lists them in the run folder, and all others read that.

The list ends before the first switch whose data is not there yet. That task is listed when its first step is due.
"""

import glob
import hashlib
import json
import os
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from itertools import chain
from pathlib import Path

from pydantic import TypeAdapter

from elaswave.base.bundled import path_or_bundled
from elaswave.base.clock import Deadline
from elaswave.base.file_lock import locked
from elaswave.base.files import write_file
from elaswave.base.spelling import did_you_mean
from elaswave.config import FILE_SOURCES, Config
from elaswave.config.training import TRAIN, Source, tasks_of
from elaswave.engines.pipeline.data.contents import digest_of
from elaswave.engines.pipeline.data.known_files import KnownFile, Reader, know
from elaswave.engines.pipeline.data.listing import READING_THREADS, SOURCES_SHOWN, Listing, listing_of
from elaswave.engines.pipeline.data.sources import check_untrained, choice_of, file_sources, naming
from elaswave.errors import ConfigError, DeadlineExceeded
lazy from elaswave.config.file_lists import is_excluded, listed_paths
lazy from elaswave.engines.pipeline.data.sample_schedule import STILL_MISSING
lazy from elaswave.engines.pipeline.data.token_files import Shards
lazy from elaswave.engines.pipeline.models.hub import TOKENIZER_FILE
lazy from elaswave.engines.pipeline.models.tokenizer import files_beside

FILES_FOLDER = "files"  # in the run folder
WHOLE_BYTES = 1 << 30  # the most that a listing reads to know files by all their bytes
LIST_BYTES_MAX = 1 << 30
LISTING_S = 600.0  # after which a worker that waits for the list makes its own


@dataclass(frozen=True, slots=True)
class JobFiles:
    """The files of a config's first `num_tasks` tasks, and of its held-out data; `key_of` gives the keys."""

    num_tasks: int
    listings: Mapping[str, Listing]
    tokenizer: tuple[KnownFile, ...]

    def check_tokenizer(self) -> None:
        """Raise ConfigError if the tokenizer has changed, as data that is opened now would get other tokens."""
        for file in self.tokenizer:
            Reader(file, key="data.tokenizer").check()


def key_of(config: Config, source: Source) -> str:
    choice = choice_of(source)
    digest = f" {hashlib.sha256(ascii(choice).encode()).hexdigest()[:16]}" if any(choice) else ""
    return f"{source.kind} {_split_of(config, source)} {path_or_bundled(source.path)}{digest}"


def _split_of(config: Config, source: Source) -> str:
    return config.data.held_out_split if source.is_held_out else TRAIN


def with_tasks(config: Config, count: int) -> Config:
    """Return a config that has only its first tasks."""
    data = config.data.model_copy(update={"switches": config.data.switches[: count - 1]})
    return config.model_copy(update={"data": data})


def missing_sources(config: Config) -> dict[Source, int]:
    """Return the sources of switches whose paths lead to nothing yet, each with the number of tasks before its own."""
    tasks = list(tasks_of(config.data).values())
    later = {source: number for number, task in enumerate(tasks) if number for source in task}
    missing = set(filter(_is_missing, {x.path for x in later if x.kind in FILE_SOURCES and not x.files}))
    return {x: number for x, number in later.items() if (_fault_of_list(x) if x.files else x.path in missing)}


def _fault_of_list(source: Source) -> str:
    """Say why a source's `files` don't all lead to something yet; empty if they do."""
    try:
        listed_paths(source.key, source.files, source.exclude)
    except ConfigError as error:
        return f"{error.value}: {error.remedy}; "
    return ""


def _is_missing(name: str) -> bool:
    """Return whether a path names no file, no prefix of Megatron's files, and no folder with anything in it."""
    path = path_or_bundled(name)
    for match in chain([path, Path(f"{path}.bin")], map(Path, glob.iglob(str(path), recursive=True))):
        if match.exists() and not (match.is_dir() and os.access(match, os.R_OK) and not any(match.iterdir())):
            return False
    return True


def num_present(config: Config) -> int:
    """Return the number of tasks before the first one that lacks data."""
    return min(missing_sources(config).values(), default=1 + len(config.data.switches))


def missing_lines(config: Config) -> list[str]:
    """Return a warning for the first few paths of switches that lead to nothing, each with a guess at a typo."""
    sources = {source.path: source for source in reversed(missing_sources(config))}
    lines = []
    for source in list(reversed(sources.values()))[:SOURCES_SHOWN]:
        path = Path(source.path)
        others = (other.stem for other in path.parent.glob("*"))
        guess = _fault_of_list(source) if source.files else did_you_mean(path.stem, others)
        remedy = "unless they are there when the switch is due, the job saves and ends"
        lines.append(f"{source.key} = {source.path!r}: has no files yet; {guess}{remedy}")
    return lines


def unmatched_lines(config: Config, files: JobFiles) -> list[str]:
    """Return a warning for the first few entries of `exclude` that have left out no file."""
    entries = dict.fromkeys(entry for source in file_sources(config) for entry in source.exclude)
    excluded = [name for listing in files.listings.values() for name in listing.excluded]
    unmatched = [entry for entry in entries if not any(is_excluded(name, [entry]) for name in excluded)]
    remedy = "unless that file was deleted, correct the entry"
    return [
        f"exclude has {entry!r}, which names no file of its sources; {remedy}" for entry in unmatched[:SOURCES_SHOWN]
    ]


def job_files(config: Config, run_folder: Path | None, earlier: JobFiles | None = None) -> JobFiles:
    """Return the files that the job begins with; or, after the `earlier` ones, those that the next task adds."""
    if run_folder is None or not file_sources(config):
        return _list(config, earlier)
    path = list_path(config, run_folder, earlier)
    if files := _stored(path):
        return files
    with ExitStack() as stack:
        with suppress(OSError, DeadlineExceeded):  # a job that can't share its list still trains
            path.parent.mkdir(exist_ok=True)
            stack.enter_context(locked(path.with_suffix(".lock"), Deadline(LISTING_S), ""))
        if not path.exists():
            files = _list(config, earlier)
            with suppress(OSError):
                write_file(path, json.dumps(asdict(files)), overwrites=False)
    return _stored(path) or files or _list(config, earlier)


def list_path(config: Config, run_folder: Path, earlier: JobFiles | None) -> Path:
    """Return where `job_files` keeps a list. Nodes that have the data at other paths keep their own."""
    keys = [key_of(config, source) for source in file_sources(config)]
    paths = hashlib.sha256(ascii([config.data.tokenizer, *keys]).encode())
    return run_folder / FILES_FOLDER / f"{paths.hexdigest()[:16]}-{earlier.num_tasks if earlier else 0}.json"


def _stored(path: Path) -> JobFiles | None:
    with suppress(OSError, ValueError, RecursionError):
        if path.stat().st_size <= LIST_BYTES_MAX:
            return TypeAdapter(JobFiles).validate_python(json.loads(path.read_bytes()))
    return None


def _list(config: Config, earlier: JobFiles | None) -> JobFiles:
    """List the files as they are now."""
    config = with_tasks(config, earlier.num_tasks + 1 if earlier else num_present(config))
    for source in missing_sources(config):
        if earlier and key_of(config, source) not in earlier.listings:
            raise ConfigError(source.key, source.path, STILL_MISSING)
    return list_files(config, earlier)


def list_files(config: Config, earlier: JobFiles | None = None) -> JobFiles:
    """List the files of all sources of a config, but for those that were listed `earlier`."""
    listed = earlier.listings if earlier else {}
    check_untrained(config)
    new = dict[str, Source]()
    for source in file_sources(config):
        if (key := key_of(config, source)) not in listed:
            new.setdefault(key, source)

    def list_one(source: Source) -> Listing:
        with naming(source):
            path = path_or_bundled(source.path)
            listing = listing_of(
                source.kind, path, _split_of(config, source), WHOLE_BYTES // len(new), choice_of(source)
            )
        if source.kind == "tokens" and not source.is_held_out:  # one worker reads these megabytes for all
            with suppress(ValueError, OSError):  # told when the source is opened
                return replace(listing, digest=digest_of(Shards(listing, config.data.dtype)))
        return listing

    with ThreadPoolExecutor(READING_THREADS) as threads:
        listings = dict(zip(new, threads.map(list_one, new.values()), strict=True))
    return JobFiles(
        1 + len(config.data.switches), {**listed, **listings}, earlier.tokenizer if earlier else _tokenizer_of(config)
    )


def _tokenizer_of(config: Config) -> tuple[KnownFile, ...]:
    """Digest the files of a local tokenizer. One on the Hub is known by its commit, and the model's own is kept."""
    if config.model.kept_folder and config.data.tokenizer == config.model.path:
        return ()
    path = Path(config.data.tokenizer)
    path = path / TOKENIZER_FILE if config.data.tokenizer and path.is_dir() else path
    if not (path.is_file() and os.access(path, os.R_OK)):  # its reader tells what is wrong
        return ()
    return tuple(know(file, WHOLE_BYTES) for file in (path, *files_beside(str(path))))
