"""A run's folder: its name, how it is created and found, and the small files that all processes know in it.

runs/<utc>-<name>/{name, config.json, began, events/*.jsonl}
runs/<utc>-<name>-training-2/     a script's second training
runs/latest -> the newest

A run's name has its start, but never an earlier time than another run of that name in the same parent folder. So the
hosts' clocks may differ.
"""

import calendar
import contextlib
import errno
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Mapping
from functools import partial
from itertools import count, takewhile
from pathlib import Path
from typing import Any

from elaswave.base import patient_reads
from elaswave.base.clock import SYSTEM
from elaswave.base.files import write_file, write_result
from elaswave.base.formatting import bounded_integer
from elaswave.base.spelling import did_you_mean
from elaswave.errors import ConfigError, LaunchError

RUN_FOLDER_VARIABLE = "ELASWAVE_RUN_FOLDER"  # the folder of this run; the launcher sets it for the workers
FIRST_RUN_FOLDER = "ELASWAVE_FIRST_RUN_FOLDER"  # the launcher's, once a worker has begun a later training
PARENT_VARIABLE = "ELASWAVE_RUNS"  # takes the place of `RUNS`
RUNS = "runs"  # default parent of all run folders
STAMP = "%Y%m%d-%H%M%S"
RUN_NAME = re.compile(r"(?P<began>\d{8}-\d{6})-(?P<name>.+)")  # the start in UTC, and the name that the user gave
LATER_S_MAX = 1000  # by which the time in a folder's name may be later, because other runs have the seconds before
LISTED_RUNS_MAX = 3  # in the error about an unknown name
LATER_TRAINING = "-training-"
"""The suffix, before the number, in the names of the run folders of a script's later trainings; they lie beside the
first."""
NO_ID = "none"  # torchrun's name for a job without `--rdzv-id`

CONFIG_FILE = "config.json"
EVENTS_FOLDER = "events"
STAGES_FILE = "stages.json"  # the earlier stages of the model, for workers that haven't read the first checkpoint
NAME_FILE = "name"  # the job's name as it was given; the folder's name can't have every character
NO_ID_FILE = "no_rdzv_id"  # the folder is named after the job's program, and the job's own name is `NO_ID`
PROBATION_FILE = "probation"  # exists during the first steps: so long a failed job may fall back
FIXED_PLACES_FILE = "fixed_places"  # see `fix_places`
BEGAN_FILE = "began"  # a file that marks that the job has committed a step, so that it never silently starts over
GOING_BACK_FILE = "going_back.json"  # while the workers are restarted, to resume from a checkpoint
LOST_STATES_FOLDER = "lost_states"  # a file for each restart after a failure that the snapshots did not cover
NCCL_FAULTS_FOLDER = "nccl_faults"  # see `communicator/nccl_faults.py`
REPLAY_ALL_FILE = "replay_all_steps"  # a replay that has skipped steps has gone wrong
REPLAY_NONE_FILE = "replay_no_steps"  # so has that of all steps before the checkpoint
SUCCESSION_FOLDER = "succession"  # what the main worker and a survivor leave for its successor
SPACE_BYTES = 64 * 2**20  # free space that a run's events, logs and reports may need


# -- names -----------------------------------------------------------------------------------------------------


def utc_stamp(wall_s: float) -> str:
    """Format a time in UTC as in the folders' names: `20260131-235959`."""
    return time.strftime(STAMP, time.gmtime(wall_s))


def name_of(folder: Path | None) -> str:
    """Return the part of a run folder's name that follows its start; empty for any other folder."""
    match = None if folder is None else RUN_NAME.fullmatch(folder.name)
    return match["name"] if match else ""


def job_name_of(folder: Path) -> str:
    """Return the name by which a job finds its earlier runs, given the run folder of any of its trainings."""
    first = of_first_training(folder)
    return NO_ID if os.path.exists(first / NO_ID_FILE) else _given_name(first) or name_of(first)


def is_same_job(folder: Path, other: Path) -> bool:
    """Return whether two run folders are of jobs with one name, and of the same training of their scripts."""
    first, other_first = of_first_training(folder), of_first_training(other)
    if folder.name.removeprefix(first.name) != other.name.removeprefix(other_first.name):
        return False
    if None in (_given_name(first), _given_name(other_first)):  # then only the folder's name is known
        return _safe_name(job_name_of(first)) == _safe_name(job_name_of(other_first))
    return job_name_of(first) == job_name_of(other_first)


def of_first_training(folder: Path) -> Path:
    """Return the run folder of a script's first training, given that of any of its trainings."""
    return folder.parent / re.sub(rf"{LATER_TRAINING}\d+$", "", folder.name)


def parent_of_runs(environ: Mapping[str, str]) -> Path:
    """Return the default parent of run folders. It must be on shared storage when a job spans hosts."""
    return Path(environ.get(PARENT_VARIABLE) or RUNS).absolute()


def known_before_start(run_id: str, environ: Mapping[str, str]) -> Path | None:
    """Return the run folder that `elaswave launch` created, by the environment or the job's name; else None."""
    if environ.get(RUN_FOLDER_VARIABLE):
        return Path(environ[RUN_FOLDER_VARIABLE]).absolute()
    if RUN_NAME.fullmatch(run_id):
        return parent_of_runs(environ) / run_id
    return None


def of_torchrun(run_id: str, started: str, environ: Mapping[str, str]) -> Path:
    """Return the run folder of a job that torchrun started; every node derives it from the job's start time."""
    return parent_of_runs(environ) / f"{_safe_name(started)}-{_safe_name(run_id)}"


def _safe_name(name: str) -> str:
    """Return a job's name as a part of a folder's name, which doesn't end like that of a later training."""
    safe = re.sub(r"[^\w.-]+", "-", name).strip("-.") or "run"
    return re.sub(r"\btraining-(\d+)$", r"training_\1", safe)


# -- creating --------------------------------------------------------------------------------------------------


def future_folder(parent: Path, name: str) -> Path:
    """Return a path that stands for the folder of a job that has none yet: all runs in `parent` are earlier ones."""
    return parent / f"99991231-235959-{_safe_name(name)}"


def create(
    parent: Path, name: str, *, option: str = "run.folder", wall_s: float | None = None, space_bytes: int = SPACE_BYTES
) -> Path:
    """Create `parent/<utc>-<name>`, and point `parent/latest` at it.

    `option` is the setting that chooses another parent, for the error; `space_bytes` must be free on the disk.
    """
    wall_s = SYSTEM.wall() if wall_s is None else wall_s
    try:
        parent.mkdir(parents=True, exist_ok=True)
        folder = _make_new(wall_s, lambda started: parent / f"{started}-{_safe_name(name)}")[1]
        write_name(folder, name)
    except OSError as error:
        problem = f"no run folder can be made there ({error.strerror}); choose another place"
        raise ConfigError(option, str(parent), problem) from error
    check_space(parent, space_bytes, f"choose another place with {option}")
    point_latest(folder)
    return folder.absolute()


def reserve_start(wall_s: float, folder_of: Callable[[str], Path]) -> str:
    """Create a new job's run folder, and return the start time in its name, as text.

    That is `wall_s`, or some seconds later if other jobs have that name. `folder_of` gives the folder for a start time.
    """
    try:
        return _make_new(wall_s, folder_of)[0]
    except OSError:  # the folder was made before the start, or `ensure` tells the user
        return utc_stamp(wall_s)


def _make_new(wall_s: float, folder_of: Callable[[str], Path]) -> tuple[str, Path]:
    """Create the folder of the first free second from `wall_s` on, and return that second as text, and the folder."""
    wall_s = _not_before_earlier_runs(wall_s, folder_of(utc_stamp(wall_s)))
    for later_s in range(LATER_S_MAX):
        started = utc_stamp(wall_s + later_s)
        with contextlib.suppress(FileExistsError):
            folder_of(started).mkdir(parents=True)
            return started, folder_of(started)
    raise FileExistsError(errno.EEXIST, "too many runs of this name start at once")


def _not_before_earlier_runs(wall_s: float, folder: Path) -> float:
    """Return `wall_s`, or a second after the start of an earlier run of this name if that seems to be later.

    A resume tells the newest run by its name, and the host of an earlier one may have had a clock that is ahead.
    """
    with contextlib.suppress(OSError, ValueError):
        runs = filter(None, map(RUN_NAME.fullmatch, os.listdir(folder.parent)))
        newest = max(run["began"] for run in runs if run["name"] == name_of(folder))
        if newest > utc_stamp(wall_s):
            return calendar.timegm(time.strptime(newest, STAMP)) + 1
    return wall_s


def ensure(folder: Path, node_index: int) -> Path:
    """Create the run folder of a job that torchrun started, unless another node has, and return it.

    The first node, and any that finds the folder empty, points `latest` at it.
    """
    try:
        patient_reads.wait_out(partial(folder.mkdir, parents=True, exist_ok=True))  # a node may join its job again
        is_new = not patient_reads.wait_out(partial(os.listdir, folder))
    except OSError as error:
        remedy = f"set {PARENT_VARIABLE} to a writable folder"
        raise LaunchError(f"cannot create the run folder {folder}: {error.strerror}; {remedy}") from error
    if is_new:
        check_space(folder, SPACE_BYTES, f"set {PARENT_VARIABLE} to a folder on another disk")
    if node_index == 0 or is_new:  # the nodes may share no disk
        point_latest(folder)
    return folder


def check_space(folder: Path, space_bytes: int, remedy: str) -> None:
    """Raise LaunchError, with the `remedy`, if the folder's disk has less than `space_bytes` free."""
    free_bytes = shutil.disk_usage(folder).free
    if free_bytes < space_bytes:
        raise LaunchError(
            f"only {free_bytes / 2**20:.0f} MiB are free in {folder}, the run may need {space_bytes / 2**20:.0f} MiB; "
            f"make room, or {remedy}"
        )


def point_latest(folder: Path) -> None:
    """Point the link `latest` beside the folder at it."""
    with contextlib.suppress(OSError):  # the file system has no links, or `latest` is no link: the run needs none
        write_file(folder.parent / "latest", lambda link: link.symlink_to(folder.name, target_is_directory=True))


# -- finding ---------------------------------------------------------------------------------------------------


def current_run_folder() -> Path | None:
    """Return the run folder of this worker's training; None without a launcher."""
    folder = os.environ.get(RUN_FOLDER_VARIABLE)
    return Path(folder) if folder else None


def first_run_folder() -> Path | None:
    """Return the run folder that the launcher knows: that of the script's first training."""
    folder = os.environ.get(FIRST_RUN_FOLDER)
    return Path(folder) if folder else current_run_folder()


def find_run(name: str | Path, parent: str | Path = RUNS) -> Path:
    """Find a run by path, by a name in `parent` such as `latest`, or by its `run.name`, which finds the newest one."""
    parents = [Path(parent)]
    if str(parent) == RUNS and (parent_of_torchrun := os.environ.get(PARENT_VARIABLE)):
        parents.append(Path(parent_of_torchrun))
    runs = [path for folder in parents if folder.is_dir() for path in folder.iterdir() if name_of(path)]
    candidates = [folder / name for folder in parents]
    candidates += [run for run in runs if (_given_name(run) or name_of(run)) == str(name)]
    newest_first = sorted(filter(Path.is_dir, candidates), key=lambda path: path.resolve().name, reverse=True)
    for candidate in (Path(name), *newest_first):
        if (candidate / EVENTS_FOLDER).is_dir():
            return candidate
        if candidate.is_dir() and name_of(candidate.resolve()):
            raise ConfigError("run", str(name), "has no events: it is about to start, or was stopped before")
    known_names = [known_name for run in runs for known_name in (run.name, _given_name(run) or name_of(run))]
    newest = ", ".join(sorted((run.name for run in runs), reverse=True)[:LISTED_RUNS_MAX])
    hint = f"the newest: {newest}" if newest else "start one with `elaswave run`"
    remedy = did_you_mean(str(name), known_names).strip() or hint
    raise ConfigError("run", str(name), f"there is no such run here or in {parents[-1]}/; {remedy}")


def of_all_trainings(folder: Path) -> list[Path]:
    """Return the run folders of all trainings that a script has begun, given that of its first."""
    later = (folder.with_name(f"{folder.name}{LATER_TRAINING}{number}") for number in count(2))
    return [folder, *takewhile(Path.is_dir, later)]


def of_newest_training(folder: Path) -> Path:
    return of_all_trainings(folder)[-1]


def describe_trainings(folder: Path) -> str:
    """Return a line that names the run folders of all trainings of the same script; empty if it has only one."""
    first = of_first_training(folder.resolve())
    last = len(of_all_trainings(first))
    if last == 1 or not first.is_dir():
        return ""
    names = f"{LATER_TRAINING}2" + (f" to {LATER_TRAINING}{last}" if last > 2 else "")
    return f"one of {last} trainings of this script: {first.name}, and the same with {names}"


# -- its files -------------------------------------------------------------------------------------------------


def write_name(folder: Path, name: str) -> None:
    write_file(folder / NAME_FILE, os.fsencode(name))


def _given_name(folder: Path) -> str | None:
    try:
        return os.fsdecode((folder / NAME_FILE).read_bytes())
    except OSError:
        return None


def read_config(folder: Path) -> Mapping[str, Any]:
    """Return the settings that a run has stored in its folder; empty if they are missing or damaged."""
    try:
        values = json.loads((folder / CONFIG_FILE).read_text(), parse_int=bounded_integer)
    except OSError, ValueError, RecursionError:
        return {}
    return values if isinstance(values, dict) else {}


def write_config(folder: str | Path, config: Mapping[str, Any]) -> None:
    Path(folder).mkdir(parents=True, exist_ok=True)
    write_result(Path(folder) / CONFIG_FILE, json.dumps(config, indent=1) + "\n")


def fix_places(folder: Path | None) -> None:
    """Mark in the run folder that a standby must wait until it has its rank before it sets up a sharded model.

    The job's scripts may remember their places in a model-parallel group, so a provisional rank won't do.
    """
    if folder is not None:
        patient_reads.wait_out((folder / FIXED_PLACES_FILE).touch)


def has_fixed_places(folder: Path | None) -> bool:
    """Return whether a standby must wait for its rank before it sets up a sharded model; see `fix_places`."""
    return folder is not None and patient_reads.wait_out(partial(patient_reads.exists, folder / FIXED_PLACES_FILE))


def has_begun(folder: Path | None) -> bool:
    """Return whether some worker of the job has committed a step; false when there is no run folder.

    Waits while the storage is down: after a wrong no, the caller would start over.
    """
    return folder is not None and patient_reads.wait_out(partial(patient_reads.exists, folder / BEGAN_FILE))


def end_probation(folder: Path | None) -> None:
    """Remove the `probation` file, so that a later failure doesn't make the job fall back.

    While that file exists, an unedited script that fails may be started again without elasticity.
    """
    if folder is not None:
        with contextlib.suppress(OSError):
            (of_first_training(folder) / PROBATION_FILE).unlink()


def mark_begun(folder: Path | None) -> None:
    """Mark in the run folder that the job has committed a step, so that it never silently starts over."""
    if folder is not None:
        (folder / BEGAN_FILE).touch()
