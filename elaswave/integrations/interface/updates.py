"""Saves a framework's checkpoint into a folder, which may exist and hold other files, without mixing two saves.

The new files are written to another folder, which is renamed when they are complete. If the checkpoint's folder exists,
they are then moved to their places. If the writer is killed meanwhile, the next reader or writer moves the rest.

Where folders can't be renamed, marks take the place of the renames.
"""

import os
import shutil
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from elaswave.base import files
from elaswave.errors import ConfigError
from elaswave.launch.worker import sandbox_hooks
from elaswave.state.checkpoint import folders, storage

UNFINISHED_PREFIX = ".elaswave-unfinished-"
COMPLETE = ".elaswave-update"
COMPLETE_MARK = ".elaswave-complete"  # a file in an unfinished folder that couldn't be renamed
WRITING_MARK = ".elaswave-unfinished"  # in a checkpoint that is written in place: an empty folder, which uploads omit


@contextmanager
def creating(folder: Path, staging_parents: Sequence[Path]) -> Generator[Path]:
    """Yield an empty folder for the files of a new checkpoint, and move it to `folder` when the block ends.

    It is made in the first of `staging_parents` from which it can be renamed there. Without such a parent, `folder`
    itself is yielded, and is marked as unfinished until the block ends.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    parent = next((parent for parent in staging_parents if _can_rename(parent, folder.parent)), None)
    if parent is None:
        (folder / WRITING_MARK).mkdir(parents=True, exist_ok=True)
        yield folder
        (folder / WRITING_MARK).rmdir()
        return
    staging = parent / f".{folder.name}-{folders.unique_name()}"
    try:
        (staging / folder.name).mkdir(parents=True)
        yield staging / folder.name
        try:
            (staging / folder.name).replace(folder)
        except OSError:  # another rank has put its files there meanwhile
            publish(staging / folder.name, folder)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _can_rename(source: Path, target: Path) -> bool:
    """Return whether a folder can be moved from the folder `source` to the folder `target` by a rename."""
    with suppress(OSError):
        is_beside = source.stat().st_dev == target.stat().st_dev and storage.are_on_one_mount(source, target)
        return is_beside and storage.renames(source)
    return False


def is_unfinished(folder: Path) -> bool:
    """Return whether the writer of a new checkpoint was killed while it wrote in place."""
    return (folder / WRITING_MARK).exists()


@contextmanager
def updating(folder: Path) -> Generator[Path]:
    """Yield an empty folder for the new files, and move them into `folder` when the context ends without an error."""
    _finish_pending_moves(folder)
    for abandoned in folder.glob(f"{UNFINISHED_PREFIX}*"):
        shutil.rmtree(abandoned, ignore_errors=True)
    unfinished = folder / f"{UNFINISHED_PREFIX}{folders.unique_name()}"
    unfinished.mkdir()
    try:
        yield unfinished
    except BaseException:
        shutil.rmtree(unfinished, ignore_errors=True)
        raise
    publish(unfinished, folder)


def publish(written: Path, folder: Path) -> None:
    """Move complete files into a folder on the same mount, which is made if it is missing.

    Where folders can't be renamed, `written` must be in that folder, and have `UNFINISHED_PREFIX`.
    """
    if not folder.exists():
        written.rename(folder)
        return
    _finish_pending_moves(folder)
    shutil.rmtree(folder / COMPLETE, ignore_errors=True)
    # Mark the update as complete first, so that another process can finish moving it if this one is killed.
    if not storage.rename_folder(written, folder / COMPLETE):
        (written / COMPLETE_MARK).touch()
    _finish_pending_moves(folder)
    for emptied in (written, folder / COMPLETE):
        shutil.rmtree(emptied, ignore_errors=True)


def finish(folder: Path) -> None:
    """Complete an interrupted update of a checkpoint; raise ConfigError if it was never written completely.

    Call this before reading. Any number of workers may do so at once, also from the write sandbox.
    """
    with sandbox_hooks.active.outside_of_sandbox() if sandbox_hooks.active.is_sandboxed() else nullcontext():
        _finish_pending_moves(folder)
    if is_unfinished(folder):
        why = "is incomplete, as its writer was killed; delete it, and resume from the one before"
        raise ConfigError("checkpoint", str(folder), why)


def _finish_pending_moves(folder: Path) -> None:
    """Move the files of complete updates that are not in their places yet into the checkpoint's folder."""
    marked = (mark.parent for mark in folder.glob(f"{UNFINISHED_PREFIX}*/{COMPLETE_MARK}"))
    for update in filter(Path.is_dir, (folder / COMPLETE, *marked)):
        for parent, _, names in os.walk(update):
            target = folder / Path(parent).relative_to(update)
            target.mkdir(exist_ok=True)
            for name in {*names} - {COMPLETE_MARK}:
                with suppress(FileNotFoundError):
                    files.move_file(Path(parent, name), target / name)
        with suppress(FileNotFoundError):
            (folder / WRITING_MARK).rmdir()
        (update / COMPLETE_MARK).unlink(missing_ok=True)
