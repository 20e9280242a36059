"""Creates a run's folder: finds a new name, checks that it is writable, and points `latest` at it."""

import contextlib
import os
import re
import shutil
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from elaswave.base.clock import SYSTEM
from elaswave.errors import ConfigError, LaunchError

VARIABLE = "ELASWAVE_RUN_FOLDER"  # the folder of this run; the launcher sets it for the workers
PARENT_VARIABLE = "ELASWAVE_RUNS"
"""Where plain torchrun makes run folders; `runs` in the working directory when not set."""

LATER = "-training-"
"""Ends the names of the run folders of a script's later trainings, with their numbers; they lie beside the first."""
BEGAN = "began"  # a file that marks that the job has committed a step, so that it never silently starts over
SPACE_BYTES = 64 * 2**20  # free space that a run's events, logs and reports may need


def create(
    parent: Path, name: str, *, option: str = "run.folder", wall_s: float | None = None, space_bytes: int = SPACE_BYTES
) -> Path:
    """Create `parent/<utc>-<name>`, check that it is writable, and point `parent/latest` at it.

    `option` is the setting that chooses another parent, for the error; `space_bytes` must be free on the disk.
    """
    try:
        parent.mkdir(parents=True, exist_ok=True)
        folder = _make_new(parent, f"{stamp(SYSTEM.wall() if wall_s is None else wall_s)}-{_safe(name)}")
        _check_writable(folder)
    except OSError as error:
        told = f"no run folder can be made there ({error.strerror}); choose another place"
        raise ConfigError(option, str(parent), told) from error
    check_space(parent, space_bytes, f"choose another place with {option}")
    point_latest(folder)
    return folder.absolute()


def known_before_start(run_id: str, environ: Mapping[str, str]) -> Path | None:
    """The run folder that `elaswave launch` created, from the environment or the job's name; None for other jobs."""
    if environ.get(VARIABLE):
        return Path(environ[VARIABLE]).absolute()
    if re.fullmatch(r"\d{8}-\d{6}-.+", run_id):
        return parent_of_runs(environ) / run_id
    return None


def of_torchrun(run_id: str, started: str, environ: Mapping[str, str]) -> Path:
    """The run folder of a job that torchrun started; every node derives the same path from the job's start time."""
    return parent_of_runs(environ) / f"{_safe(started)}-{_safe(run_id)}"


def ensure(folder: Path, index: int) -> Path:
    """Create the run folder of a job that torchrun started, unless another node has; `index` is that of this node."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        is_new = not any(folder.iterdir())
    except OSError as error:
        remedy = f"set {PARENT_VARIABLE} to a writable folder"
        raise LaunchError(f"cannot create the run folder {folder}: {error.strerror}; {remedy}") from error
    if is_new:
        check_space(folder, SPACE_BYTES, f"set {PARENT_VARIABLE} to a folder on another disk")
    if index == 0 or is_new:  # the nodes may share no disk
        point_latest(folder)
    return folder


def parent_of_runs(environ: Mapping[str, str]) -> Path:
    """Where torchrun's jobs create their run folders; must be on shared storage when a job spans hosts."""
    return Path(environ.get(PARENT_VARIABLE) or "runs").absolute()


def stamp(wall_s: float) -> str:
    """UTC time as in the folders' names: `20260131-235959`."""
    return time.strftime("%Y%m%d-%H%M%S", time.gmtime(wall_s))


def reserve_start(wall_s: float, folder_of: Callable[[str], Path]) -> str:
    """Make a new job's folder; returns the start time in its name, some seconds later if other jobs have the first."""
    for later_s in range(60):
        started = stamp(wall_s + later_s)
        try:
            folder_of(started).mkdir(parents=True)
        except FileExistsError:
            continue
        except OSError:
            break  # `ensure` tells the user
        return started
    return stamp(wall_s)


def name_of(folder: Path | None) -> str:
    """The `name` given to `create` for this folder; empty for any other folder."""
    found = None if folder is None else re.fullmatch(r"\d{8}-\d{6}-(.+)", folder.name)
    return found[1] if found else ""


def check_space(folder: Path, space_bytes: int, remedy: str) -> None:
    free_bytes = shutil.disk_usage(folder).free
    if free_bytes < space_bytes:
        raise LaunchError(
            f"only {free_bytes / 2**20:.0f} MiB are free in {folder}, the run may need {space_bytes / 2**20:.0f} MiB; "
            f"make room, or {remedy}"
        )


def point_latest(folder: Path) -> None:
    """Point the link `latest` beside the folder at it, atomically, so that runs may start concurrently."""
    aside = folder.parent / f".latest-{os.getpid()}"
    try:
        aside.unlink(missing_ok=True)
        aside.symlink_to(folder.name, target_is_directory=True)
        aside.replace(folder.parent / "latest")
    except OSError:  # the file system has no links, or `latest` is no link: the run works without it
        aside.unlink(missing_ok=True)


def _safe(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]+", "-", name).strip("-.") or "run"


def _make_new(parent: Path, name: str) -> Path:
    for suffix in ("", *(f"-{n}" for n in range(2, 1000))):
        folder = parent / (name + suffix)
        try:
            folder.mkdir()
        except FileExistsError:
            continue
        return folder
    raise LaunchError(f"{parent / name} and 998 numbered folders of that name already exist; remove some")


def _check_writable(folder: Path) -> None:
    probe = folder / ".probe"
    probe.write_bytes(b"x" * 4096)
    probe.unlink()


def began(run_folder: Path | None) -> bool:
    """Whether some worker of the job has committed a step; false when there is no run folder."""
    return run_folder is not None and (run_folder / BEGAN).exists()


def mark_begun(run_folder: Path | None) -> None:
    """A full disk must not stop a step."""
    if run_folder is not None:
        with contextlib.suppress(OSError):
            (run_folder / BEGAN).touch()
