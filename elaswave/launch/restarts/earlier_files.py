"""Keeps the files of a script's earlier starts that it replaces or removes after a restart without its checkpoint.

Such a script trains from its beginning, and its first "best" model would replace a better one. The file history's
library sees that below Python, so it holds for any writer in the process; see `base/kernels/file_history.c`.
"""

import os
import shutil
from pathlib import Path

from elaswave.base import outages
from elaswave.base.kernels import library
from elaswave.launch import write_sandbox
from elaswave.launch.command import short_path
from elaswave.launch.launch_settings import RESUME_CHECK
from elaswave.launch.worker.arrival import first_folder, job_paths
from elaswave.launch.write_sandbox.folder import compiler_caches
from elaswave.launch.write_sandbox.history import recorded_files

FOLDER = "earlier_files"  # in the run folder
CLOCK_SLACK_S = 5.0  # a file server's clock may be behind


def _folder() -> Path | None:
    run_folder = first_folder()
    return None if run_folder is None else run_folder.absolute() / FOLDER  # `resolve` would wait for the storage


def keep(since_t: float) -> None:
    """Keep each file that was written from the wall time `since_t` on, before this process replaces or removes it.

    If a file can't be kept, the process exits instead.
    """
    if (folder := _folder()) is not None:
        starts = b"".join(os.fsencode(start) + b"\0" for start in (*job_paths(), *compiler_caches(os.environ)))
        _record_in(bytes(folder), starts, max(1.0, since_t - CLOCK_SLACK_S))
        write_sandbox.watch_safetensors()


def release() -> None:
    """Stop keeping files and delete those that were kept, as the script has resumed."""
    _record_in(b"", b"", 0.0)
    outages.attempt(remove, None)


def _record_in(folder: bytes, untracked: bytes, since_t: float) -> None:
    """Let the library keep files in `folder`, as the record of one training that has begun; of none if it is empty."""
    compiled = library.load(library.FILE_HISTORY)
    compiled.elaswave_history(folder, untracked, len(untracked), bool(folder), False, False, False, since_t)


def remove() -> None:
    if (folder := _folder()) is not None:
        shutil.rmtree(folder, ignore_errors=True)


def put_back() -> list[str]:
    """Move the kept files back to their places, and return these; raises OSError for another file system."""
    if (folder := _folder()) is None:
        return []
    places = dict(recorded_files(folder / "0" / "old"))
    for kept, place in places.items():
        os.makedirs(os.path.dirname(place), exist_ok=True)
        kept.replace(place)
    remove()
    return [*places.values()]


def describe_kept(script: str) -> str:
    """Return the message that says where the kept files are; empty if there are none."""
    if (folder := _folder()) is None or not (kept := folder / "0" / "old").is_dir():
        return ""
    return (
        f"{script} has replaced files of an earlier start that got further. They are kept in {short_path(kept)}, "
        "with each name between two ="
    )


def describe_stop(script: str) -> str:
    """Return the error for a script that was stopped before it replaced a file that can't be kept; else empty."""
    if (folder := _folder()) is None or not (lost := folder / "0" / "lost").is_symlink():
        return ""
    return (
        f"{script} restarted without a checkpoint, and was stopped before it replaced {short_path(lost.readlink())}, "
        f"which the run folder has no room to keep. Move that file, or let the script resume; {RESUME_CHECK}=0 lets it "
        "start over"
    )
