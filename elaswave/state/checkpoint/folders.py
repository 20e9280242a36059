"""Folders of checkpoints: written under a temporary name, renamed when complete, and found again.

A name that begins with a dot is never a checkpoint: `.step-00000040.<attempt>` is being written, by workers of one job
with one state, and `.gone-...` is being deleted. So whenever a process is killed, each `step-...` is complete. One that
gives way to another of its name is `<name>.replaced-...` until that is complete, and counts as a checkpoint.
Where folders can't be renamed, `uploads` writes in place, and only a folder with a manifest is complete.

Every checkpoint has the name of the run that wrote it, and the newest is the one with the largest step of the run that
began last.
"""

import contextlib
import errno
import json
import math
import os
import re
import shlex
import shutil
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.parse import urlsplit
from urllib.request import url2pathname

from elaswave.base import files
from elaswave.config import Config
from elaswave.errors import ConfigError
from elaswave.run.run_folder import RUN_NAME, is_same_job
from elaswave.state.checkpoint import lease, progress, remote, storage
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, RESUME_SETTING, Manifest, check_manifest, read_manifest
from elaswave.state.checkpoint.remote import is_remote

KEPT_FILE = "kept.pt"  # what a training loop keeps, but for sharded tensors
MILESTONE_FILE = "elaswave-milestone"  # marks a milestone whose format has no manifest
DATA_PREFIX = "data-"  # of the subfolder of one attempt, where folders can't be renamed
METADATA = ".metadata"  # torch's list of the pieces of sharded tensors


class UnseenPart(Exception):
    """Raised if this worker doesn't see the files of a checkpoint's part, or not yet."""

    def __init__(self, index: int, folder: Path) -> None:
        super().__init__(index, folder)
        self.index = index
        self.folder = folder


class PartsApart(NamedTuple):
    """How to complete a checkpoint whose parts lie on the disks of several nodes, each in the `folder` of that name.

    Attributes:
        listing: returns what the part with a number lists, on a node that has it.
        complete: given all listings, writes what the parts lack when they are copied together.
    """

    folder: Path
    listing: Callable[[int], str]
    complete: Callable[[Iterable[str]], None]


class WrittenPart(NamedTuple):
    """One worker's files of a checkpoint that isn't complete yet."""

    attempt: str
    number: int
    num_parts: int
    complete: Callable[[], Outcome]  # for when all are written; raises UnseenPart
    further: tuple[int, ...] = ()  # numbers of later parts that it has written, too
    apart: PartsApart | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What became of a checkpoint, or of this worker's part of one; it has a path if this worker has finished it."""

    step: int
    path: Path | None = None
    num_bytes: int = 0
    problem: str | None = None
    part: WrittenPart | None = None


def run_of(folder: Path) -> str | None:
    """Return the name of the run that wrote a checkpoint; empty if it doesn't say, None if it can't be read."""
    try:
        with remote.accessing(folder):
            return _run_in((folder / MANIFEST_FILE).read_bytes())
    except OSError:
        return None


def _run_in(manifest: bytes) -> str | None:
    """Return the run that a checkpoint's manifest names: empty if it names none, and None if it is invalid."""
    try:
        return str(json.loads(manifest).get("run", ""))
    except ValueError, AttributeError, RecursionError:
        return None


def parse_path(name: str | os.PathLike[str], key: str = "checkpoint.folder") -> Path:
    """Return the path of a file or folder; for a URL, an object with the methods of a Path.

    `key`: the name of the setting, for errors.
    """
    text = os.fspath(name) if isinstance(name, str | os.PathLike) else str(name)
    if "://" not in text:
        return Path(text)
    if text.startswith("file://"):
        return Path(url2pathname(urlsplit(text).path))
    try:
        from upath import UPath

        remote_path: Any = UPath(text, use_listings_cache=False)  # other workers write there, too
        remote_path.fs  # noqa: B018  imports the package for this kind of URL
    except ImportError as error:
        why = f"needs a package ({error}); pip install universal-pathlib, and that of the store, such as s3fs or gcsfs"
        raise ConfigError(key, text, why) from error
    except ValueError as error:
        raise ConfigError(key, text, f"cannot be used: {error}") from error
    return remote_path


@contextmanager
def temporary_folder() -> Generator[Path]:
    """Yield a temporary folder; if its disk fills up, the error tells the user to set TMPDIR."""
    with tempfile.TemporaryDirectory(prefix="elaswave-") as folder:
        try:
            yield Path(folder)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise OSError(error.errno, f"{Path(folder).parent} is full; set TMPDIR to a larger folder") from error


SUBFOLDER = "checkpoints"  # subfolder of a run folder
LAST_SUBFOLDER = "last"  # has the last step of a run without checkpoints

AUTO = "auto"  # value of `checkpoint.resume`: resume from the newest checkpoint of this job, if there is one

_REPLACED = r"\.replaced-[0-9a-f]{12}"
_COMPLETE = re.compile(rf"step-(\d{{8,}})({_REPLACED})?")
_UNFINISHED = re.compile(r"\.step-(\d{8,})\.[0-9a-f]+")


def folder_of_job(config: Config, run_folder: Path | None) -> Path | None:
    if config.checkpoint.folder:
        return parse_path(config.checkpoint.folder).absolute()
    return None if run_folder is None else run_folder / SUBFOLDER


def path_of_step(parent: Path, step: int) -> Path:
    return parent / f"step-{step:08d}"


def step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.partition("-")[2].partition(".")[0])


def unique_name() -> str:
    return os.urandom(6).hex()  # pids repeat on hosts that share a disk


def unfinished_path(parent: Path, step: int, attempt: str) -> Path:
    return parent / f".step-{step:08d}.{attempt}"


def replaced_path(final: Path) -> Path:
    return final.with_name(f"{final.name}.replaced-{unique_name()}")


def _replaced_by(final: Path) -> list[Path]:
    """Return the older checkpoints that were set aside to make way for a new one at `final`."""
    pattern = re.compile(re.escape(final.name) + _REPLACED)
    with contextlib.suppress(OSError):  # the right to list may end at this folder
        return [final.with_name(name) for name in remote.names_in(final.parent) if pattern.fullmatch(name)]
    return []


def list_checkpoints(parent: Path, run: str | None = None) -> list[Path]:
    """Return the complete checkpoints in a folder, oldest first; if a run is named, only those that it has written."""
    return [path for path, writer in runs_by_checkpoint(parent)[0].items() if run in (None, writer)]


def runs_by_checkpoint(parent: Path) -> tuple[dict[Path, str | None], list[Path]]:
    """Return the run that wrote each complete checkpoint, oldest first, and the checkpoints without a manifest."""
    if is_remote(parent):
        manifests = remote.read_in_each(parent, _COMPLETE, MANIFEST_FILE)
        runs = {path: _run_in(manifest) for path, manifest in manifests.items() if manifest is not None}
        paths = [*manifests]
    else:
        paths = [path for path in parent.iterdir() if _COMPLETE.fullmatch(path.name)] if parent.is_dir() else []
        runs = {path: run_of(path) for path in paths if (path / MANIFEST_FILE).is_file()}
    incomplete = [path for path in paths if path not in runs]
    return dict(sorted(runs.items(), key=lambda item: (run_order(item[1]), step_of(item[0])))), incomplete


def named_as_checkpoints(parent: Path) -> list[Path]:
    """Return what has the name of a checkpoint in a folder, without reading any; an upload may be incomplete."""
    return [parent / name for name in remote.names_in(parent) if _COMPLETE.fullmatch(name)]


def has_manifest(folder: Path) -> bool:
    """Return whether a checkpoint is complete; raises StoreError if its store can't tell."""
    if not is_remote(folder):
        return (folder / MANIFEST_FILE).is_file()
    with contextlib.suppress(FileNotFoundError):
        remote.read_start(folder / MANIFEST_FILE, 1)
        return True
    return False


def newest_of_run(parent: Path, run: str | None) -> Path | None:
    return next(reversed(list_checkpoints(parent, run)), None)


def of_training(parent: Path, number: int) -> Path:
    """Return the folder for the checkpoints of a script's training with this number, from 0.

    The first training uses `parent` itself, and each later one a subfolder.
    """
    return parent / f"training-{number + 1}" if number else parent


def _checkpoints_of_training(parent: Path, number: int) -> list[Path]:
    """Return the checkpoints of a training, oldest first; none if the training before it was repeated since."""
    checkpoints = list_checkpoints(of_training(parent, number))
    before = list_checkpoints(of_training(parent, number - 1)) if number and checkpoints else []
    is_stale = bool(before) and run_order(run_of(before[-1])) > run_order(run_of(checkpoints[-1]))
    return [] if is_stale else checkpoints


DamageCheck = Callable[[Path], str]
"""A function that returns what is wrong with the checkpoint at a path; empty if nothing is."""


def unchecked(_folder: Path) -> str:
    """Report no damage, without reading anything: the `DamageCheck` for callers that want no check."""
    return ""


def undamaged(folder: Path, damage: DamageCheck) -> Path:
    """Return a checkpoint that the user has named; raises ConfigError if it is damaged."""
    if why := damage(folder):
        raise ConfigError(RESUME_SETTING, str(folder), f"is damaged: {why}; name an older checkpoint")
    return folder


def _newest_undamaged(
    newest_first: Iterable[Path], damage: DamageCheck, is_complete: Callable[[Path], bool] = lambda _: True
) -> Path | None:
    """Return the newest complete checkpoint that isn't damaged; None if there are no checkpoints.

    Raises ConfigError if all are damaged: a job never starts over in silence.
    """
    damaged: list[tuple[Path, str]] = []
    for folder in newest_first:
        if why := damage(folder):
            damaged.append((folder, why))
        elif is_complete(folder):
            return folder
    if damaged:
        folder, why = damaged[0]
        remedy = "restore it from a backup, or delete it to begin with step 1"
        raise ConfigError(
            RESUME_SETTING, str(folder), f"is damaged, and there is no older whole checkpoint: {why}; {remedy}"
        )
    return None


def run_order(run: str | None) -> tuple[str, int, str]:
    """Return a key that sorts names of runs by their start.

    Other names come first. A damaged checkpoint comes last, to be noticed.
    """
    if run is None:
        return "~", 0, ""  # "~" sorts after every timestamp
    match = RUN_NAME.fullmatch(run)
    return (match["began"], len(match["name"]), match["name"]) if match else ("", 0, "")


def resolve(path: str, run_folder: Path | None = None, damage: DamageCheck = unchecked) -> Path:
    """Return the newest undamaged checkpoint that a setting refers to.

    It is given by its real path, as links such as `latest` change.

    `path` is that of a checkpoint, of a folder of checkpoints, or of a run. If it leads to the present run, as `latest`
    does by then, the run before it is meant.
    """
    folder = parse_path(path, RESUME_SETTING).resolve()
    if run_folder is not None and folder == run_folder.resolve() and (earlier := runs_before(run_folder)):
        folder = earlier[0]
    if (folder / MANIFEST_FILE).is_file():
        return undamaged(folder, damage)
    checkpoints = list_checkpoints(folder) or in_run_folder(folder) or _in_configured_folder(folder)
    checkpoints = checkpoints or [aside for aside in _replaced_by(folder) if (aside / MANIFEST_FILE).is_file()]
    if (chosen := _newest_undamaged(reversed(checkpoints), damage)) is not None:
        return chosen
    if not folder.exists():
        in_runs = Path("runs") / path
        hint = f"; did you mean {in_runs}?" if in_runs.exists() else ""
        raise ConfigError(RESUME_SETTING, path, f"no such folder{hint}")
    if folder.is_file():
        raise ConfigError(RESUME_SETTING, path, "is a file; name the folder of a checkpoint or of a run")
    remedy = "use `auto` to resume only if there is one, or model.path for pretrained weights"
    raise ConfigError(RESUME_SETTING, path, f"holds no complete checkpoint (see checkpoint.every_steps); {remedy}")


def _in_configured_folder(run_folder: Path) -> list[Path]:
    """Return the checkpoints that a run has written to the `checkpoint.folder` of its config, oldest first."""
    try:
        config = json.loads((run_folder / "config.json").read_text())
        configured_folder = config["checkpoint"]["folder"]
    except OSError, ValueError, LookupError, TypeError, RecursionError:
        return []
    return list_checkpoints(parse_path(configured_folder), run_folder.name) if configured_folder else []


def in_run_folder(run_folder: Path) -> list[Path]:
    """Return the checkpoints that a run has written to its own folder, oldest first."""
    return sorted(
        [*list_checkpoints(run_folder / SUBFOLDER), *list_checkpoints(run_folder / LAST_SUBFOLDER)], key=step_of
    )


def runs_before(run_folder: Path, *, same_name: bool = False) -> list[Path]:
    """Return the folders of earlier runs in the same parent folder, newest first.

    With `same_name`, return only those of jobs with the same name.
    """
    if not RUN_NAME.fullmatch(run_folder.name) or not run_folder.parent.is_dir():
        return []
    paths = run_folder.resolve().parent.iterdir()
    runs = [path for path in paths if RUN_NAME.fullmatch(path.name) and path.is_dir() and not path.is_symlink()]
    earlier = [(order, run) for run in runs if (order := run_order(run.name)) < run_order(run_folder.name)]
    return [run for _, run in sorted(earlier, reverse=True) if not same_name or is_same_job(run, run_folder)]


def candidates(resume: str, folder: str, run_folder: Path | None) -> Iterator[Path]:
    """Yield the checkpoints that the setting `resume` may lead to, newest first; `folder` is `checkpoint.folder`.

    This needs neither the model nor the data, so checkpoints of another training count, too. Those of the present run
    come first: when a replacement asks, the one that the run began from may be pruned.
    """
    if not resume:
        return
    if run_folder is not None:
        yield from reversed(
            list_checkpoints(parse_path(folder), run_folder.name) if folder else in_run_folder(run_folder)
        )
    if resume != AUTO:
        yield resolve(resume, run_folder)
    elif folder:
        yield from reversed(list_checkpoints(parse_path(folder)))
    elif run_folder is not None:
        for run in runs_before(run_folder, same_name=True):
            yield from reversed(in_run_folder(run))


def may_resume(resume: str, folder: str, run_folder: Path | None) -> bool:
    """Return whether the setting `resume` names a checkpoint, or `auto` has any `candidates`."""
    try:
        return any(candidates(resume, folder, run_folder)) if resume == AUTO else bool(resume)
    except Exception:  # each store has errors of its own, which the job tells when it opens the folder
        return True


def find_resumable(
    config: Config,
    run_folder: Path | None,
    differs: Callable[[Manifest], str],
    number: int = 0,
    damage: DamageCheck = unchecked,
) -> Path | None:
    """Return the checkpoint for `checkpoint.resume = "auto"`; None if the run starts from the beginning.

    It is the newest whole one in `checkpoint.folder`. Without that setting, it is the newest whole one of the earlier
    runs in the same parent folder with the same name and the same training.

    Args:
        differs: says what shows that a checkpoint is of another training; empty if nothing does.
        number: which of the script's trainings resumes, from 0; it counts only with `checkpoint.folder`.
    """
    if config.checkpoint.folder:
        newest = _newest_undamaged(
            reversed(_checkpoints_of_training(parse_path(config.checkpoint.folder), number)), damage
        )
        return None if newest is None else _checked(newest, config, differs)
    if run_folder is None:
        raise ConfigError(RESUME_SETTING, AUTO, "this job has no run folder; name the place in checkpoint.folder")
    return _newest_undamaged(_of_earlier_runs(config, run_folder, differs), damage)


def _checked(newest: Path, config: Config, differs: Callable[[Manifest], str]) -> Path:
    """Return the newest checkpoint of `checkpoint.folder`; raise ConfigError if it is of another training."""
    manifest = read_manifest(newest)
    check_manifest(manifest, config, newest)
    if why := differs(manifest):
        option = shlex.quote(f"--{RESUME_SETTING}={newest}")
        remedy = f"name another folder for this one, or resume from that one with {option}"
        raise ConfigError("checkpoint.folder", config.checkpoint.folder, f"has another training: {why}; {remedy}")
    return newest


def _of_earlier_runs(config: Config, run_folder: Path, differs: Callable[[Manifest], str]) -> Iterator[Path]:
    """Yield the checkpoints of the earlier runs with this name and training, newest first.

    Checkpoints that don't tell their training are included.
    """
    for run in runs_before(run_folder, same_name=True):
        for folder in reversed(in_run_folder(run)):
            if run_of(folder) is not None and not fits(folder, config, differs):
                break
            yield folder


def fits(folder: Path, config: Config, differs: Callable[[Manifest], str] = lambda _: "") -> bool:
    """Return whether a checkpoint fits this config, and `differs` finds no sign that it is of another training."""
    try:
        manifest = read_manifest(folder)
        check_manifest(manifest, config, folder)
    except ConfigError:
        return False
    return not differs(manifest)


def newest_by_pointer(
    path: str | Path, latest: str, is_complete: Callable[[Path], bool], damage: DamageCheck = unchecked
) -> Path | None:
    """Return the newest complete checkpoint of a format in which the file `latest` names the newest one.

    The named one is tried first, but may be incomplete: its writer may have been killed. `damage` is asked about that
    one and about those that look whole.
    """
    folder = parse_path(path, RESUME_SETTING)
    if is_remote(folder):
        return None
    if is_complete(folder):
        return undamaged(folder, damage)
    for parent in (folder, folder / SUBFOLDER, folder / LAST_SUBFOLDER):
        if not parent.is_dir():
            continue
        others = [child for child in parent.iterdir() if child.is_dir() and not child.name.startswith(".")]
        others.sort(key=lambda child: child.stat().st_mtime, reverse=True)
        named = [parent / (parent / latest).read_text().strip()] if (parent / latest).is_file() else []
        candidates = chain(named, (child for child in others if child not in named and is_complete(child)))
        if (chosen := _newest_undamaged(candidates, damage, is_complete)) is not None:
            return chosen
    return None


def is_whole_archive(file: Path) -> bool:
    """Return whether a file that `torch.save` has written is complete: it ends with the directory of a zip archive."""
    if not file.is_file():
        return False
    with file.open("rb") as opened:
        opened.seek(max(0, file.stat().st_size - 64))
        return b"PK\x05\x06" in opened.read()


def publish(unfinished: Path, final: Path) -> None:
    """Rename a complete checkpoint to its final name, in place of an older one; one worker does this."""
    files.flush_to_disk(unfinished)
    progress.note()
    lease.confirm(final)  # raises if another job has taken over the folder
    if final.is_dir():
        remove_replaced(final)
        os.rename(final, replaced_path(final))
    os.rename(unfinished, final)
    files.flush_to_disk(final.parent)
    remove_replaced(final)


def remove_replaced(final: Path) -> None:
    """Delete the older checkpoints that were set aside to make way for the one at `final`."""
    for aside in _replaced_by(final):
        remove(aside)


def remove_unfinished(parent: Path, before: float = math.inf) -> None:
    """Delete what interrupted saves of the steps `before` one, and interrupted deletions, have left in a folder."""
    if not is_remote(parent) and not parent.is_dir():
        return
    if not storage.renames(parent):
        complete, incomplete = runs_by_checkpoint(parent)
        for path in incomplete:
            if step_of(path) < before:
                remove(path)
        for path in [*complete][-1:] if before == math.inf else ():  # older ones go with their remains
            _remove_other_attempts(path)
        return
    for path in parent.iterdir():
        match = _UNFINISHED.fullmatch(path.name)
        if path.name.startswith(".gone-"):
            shutil.rmtree(path, ignore_errors=True)
        elif match and int(match[1]) < before:
            remove(path)


def _remove_other_attempts(checkpoint: Path) -> None:
    """Delete what interrupted uploads of the same step have left inside a complete checkpoint."""
    with contextlib.suppress(ConfigError):
        attempt = read_manifest(checkpoint).attempt
        for name in remote.names_in(checkpoint) if attempt else ():
            if name.startswith(DATA_PREFIX) and name != DATA_PREFIX + attempt:
                lease.confirm(checkpoint)
                remote.delete_folder(checkpoint / name)


def remove(folder: Path) -> None:
    """Delete a checkpoint; it stops being one at once, even if deleting takes long."""
    progress.note()
    with contextlib.suppress(OSError):
        lease.confirm(folder)  # raises if another job has taken over the folder
        if is_remote(folder):
            remote.delete(folder / MANIFEST_FILE)
            remote.delete_folder(folder)
            return
        hidden = folder.with_name(f".gone-{folder.name}-{unique_name()}")
        if storage.rename_folder(folder, hidden):
            shutil.rmtree(hidden, ignore_errors=True)
        else:
            (folder / MANIFEST_FILE).unlink(missing_ok=True)
            shutil.rmtree(folder, ignore_errors=True)


def write_file(path: Path, content: str | Callable[[IO[bytes]], object]) -> None:
    """Write text, or what a function writes, to a file that appears complete or not at all; it is on disk then."""

    def write(file: IO[bytes]) -> None:
        if isinstance(content, str):
            file.write(content.encode())
        else:
            content(file)
        lease.confirm(path)

    if not is_remote(path):
        files.write_file(path, lambda hidden: _write_to(hidden, write), is_durable=True)
    elif isinstance(content, str):
        lease.confirm(path)
        remote.write_bytes(path, content.encode())
    else:
        remote.write(path, write)


def write_new_file(path: Path, content: Callable[[IO[bytes]], object]) -> None:
    """Write a file under its final name; use this for a file that counts only once a later one is there.

    A mounted bucket would copy the file to rename it.
    """
    if is_remote(path):
        remote.write(path, content)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    _write_to(path, content)
    files.flush_to_disk(path)
    progress.note()


def _write_to(path: Path, content: Callable[[IO[bytes]], object]) -> None:
    with path.open("wb") as file:
        progress.write_into(file, content)
