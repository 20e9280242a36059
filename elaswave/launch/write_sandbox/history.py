"""Lets a new worker's setup, its code before the training loop, see files as the first workers' setup has left them.

A script that resumes by itself looks for its newest file. A new worker that found one of this very job would begin at
another epoch than the others have, and could not replay their steps. So workers record what they create, overwrite and
remove from the start of a training, and a sandboxed process sees none of that until its script has begun that training.
From then on it needs those files, as scripts load what the main worker has saved.

A script may also name its output folder by those that exist. So a new worker misses a folder that a setup has made as
the first workers in its role have, until it comes to make that itself. See `base/kernels/file_history.c`.

A new main worker gets the answers that the main worker got. A replacement for an ordinary worker sees a folder if any
worker except the main one saw it. If `out/run-0` didn't exist when the job began, a replacement sees it only after
creating it or writing into it.

The run folder keeps the checkpoint that the script has resumed from until the job ends. If the script removes that or
renames another file over it, a hard link keeps it. If the script overwrites or moves it, or the run folder is on
another file system, it is copied once. A step that writes no file costs nothing.
"""

import ctypes
import hashlib
import os
import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

from elaswave.base import outages
from elaswave.base.background_writes import background
from elaswave.base.files import write_file
from elaswave.base.kernels import library
from elaswave.base.log import worker_log
from elaswave.base.patches import Patch
from elaswave.launch.write_sandbox import process
from elaswave.launch.write_sandbox.folder import compiler_caches

FILE_HISTORY = Patch(
    name="file-history",
    reason=(
        "A worker's calls of libc's functions for files pass through a library of ElasWave, which changes none. It "
        "notes what the training creates, and keeps a file that the setup has read before that is replaced."
    ),
    tested="python",
    switch="`ELASWAVE_OWN_PROCESSES=1`. An elastic job needs it, or new workers would resume from its own files.",
)

FOLDER = ".file_history"  # in the first run folder
PAST_VARIABLE = "ELASWAVE_SEAL_PAST"  # for child programs: the number of begun trainings, and that folder
PRESENT_VARIABLE = "ELASWAVE_SEAL_PRESENT"  # processes before this one have failed in their setup
FILTER_BYTES = 128 << 10
WRITTEN_MAX = 1000  # paths that a checkpoint names
SEES_PRESENT = (
    "a new worker finds the files that this job has written, as {why}. If the script opens them, it joins only if it "
    "tells the job its place; see docs/replacements.md#scripts-that-resume-by-themselves"
)


class FileHistory:
    """Once `watch` is called, records which files the training changes, to hide that from a new worker's setup."""

    def __init__(self) -> None:
        """Prepare to record which files the training changes, so that a new worker's setup sees them unchanged."""
        self._folder: Path | None = None
        self._untracked_prefixes = list[str]()  # prefixes of the paths whose changes are not recorded
        self._trainings_begun = 0
        self._is_in_setup = True
        self._is_main = False
        self._has_past = True  # in the sandbox, this process sees files as they were before the training

    @property
    def is_on(self) -> bool:
        return self._folder is not None

    def watch(self, run_folder: Path, job_paths: Sequence[str], *, is_main: bool) -> None:
        """Begin to record which files the training changes, so that a new worker's setup can see them as they were.

        Call this before the script's first line. `job_paths` are the beginnings of the paths that elaswave itself
        writes. `is_main` is this process's role in the setup.
        """
        if self.is_on:
            return
        FILE_HISTORY.check()
        self._folder = run_folder.resolve() / FOLDER
        self._is_main = is_main
        why = outages.attempt(partial(_why_incomplete, self._folder), "")
        if os.environ.pop(PRESENT_VARIABLE, ""):
            why = "others have failed without them"
        if why and os.path.isdir(self._folder):
            self._has_past = False
            worker_log.warning(SEES_PRESENT.format(why=why))
        self.leave_out(job_paths)
        process.on_change = self._apply
        process.watch_safetensors()

    def leave_out(self, starts: Sequence[str]) -> None:
        """Stop recording changes to the paths with these prefixes, so that every process sees their present content."""
        if self.is_on:
            resolved = (
                os.path.join(Path(os.path.dirname(start)).resolve(), os.path.basename(start)) for start in starts
            )
            self._untracked_prefixes = [*dict.fromkeys([*self._untracked_prefixes, *resolved])]
            self._apply()

    def begin_training(self, index: int) -> None:
        """Note that the script has come to the steps of training number `index`, or to their replay.

        This ends that training's setup, and publishes which files the setup has read, and which folders it has found.
        """
        if not self.is_on or index < self._trainings_begun or self._folder is None:
            return
        compiled = library.load(library.FILE_HISTORY)
        filters = {
            "read": ctypes.string_at(compiled.elaswave_history_filter(), FILTER_BYTES),
            "main" if self._is_main else "other": ctypes.string_at(compiled.elaswave_history_looks(), FILTER_BYTES),
        }
        self._trainings_begun = index + 1
        self._is_in_setup = False
        self.leave_out(compiler_caches(os.environ))
        background.write((FOLDER, index), partial(_publish, self._folder / str(index), filters), retries=True)

    def end_training(self) -> None:
        """Note that a training has ended: what follows may be the setup of another one."""
        self._is_in_setup = True
        self._apply()

    def written_paths(self) -> list[str]:
        """Return some of the files and folders that the present training has created or replaced."""
        return self._written_in(self._trainings_begun - 1)

    def read_from_present(self) -> str:
        """Return a path of the coming training that the setup has opened, as it wasn't hidden; empty if none."""
        if self._has_past or self._folder is None:
            return ""
        lost = outages.attempt(partial(os.readlink, self._folder / str(self._trainings_begun) / "lost"), "")
        return next(
            (path for path in (lost, *self._written_in(self._trainings_begun)) if path and self.has_read(path)), ""
        )

    def _written_in(self, training: int) -> list[str]:
        if self._folder is None:
            return []
        record = self._folder / str(training)
        paths = (path for part in ("old", "new") for _, path in recorded_files(record / part))
        return outages.attempt(lambda: [*islice(paths, WRITTEN_MAX)], list[str]())

    def has_read(self, path: str) -> bool:
        """Return whether code before the loop has opened this file, or one in this folder; rarely, a yes is wrong."""
        names = os.fsencode(path), os.fsencode(f"{path}/")
        return self.is_on and any(map(library.load(library.FILE_HISTORY).elaswave_history_has_read, names))

    def forget_training(self, index: int) -> None:
        """Stop hiding the files that a training has written from new processes, as the job has no other state of it."""
        if self._folder is not None:
            shutil.rmtree(self._folder / str(index), ignore_errors=True)

    def _apply(self) -> None:
        """Pass the file history's settings to the C library that intercepts file calls, and to child programs.

        In the write sandbox, that library shows a new worker the files as they were before the training.
        """
        if self._folder is None:
            return
        sees_past = process.is_sandboxed() and self._has_past
        if sees_past:
            os.environ[PAST_VARIABLE] = f"{self._trainings_begun}{self._folder}"
        else:
            os.environ.pop(PAST_VARIABLE, None)
        starts = b"".join(os.fsencode(start) + b"\0" for start in self._untracked_prefixes)
        library.load(library.FILE_HISTORY).elaswave_history(
            bytes(self._folder),
            starts,
            len(starts),
            self._trainings_begun,
            self._is_in_setup,
            sees_past,
            self._is_main,
            0.0,
        )


def _why_incomplete(folder: Path) -> str:
    """Return why `folder` lacks the backup of a file that the training has replaced; empty if it lacks none."""
    lost = [link.readlink() for record in folder.iterdir() if (link := record / "lost").is_symlink()]
    return f"the run folder had no room for the earlier {lost[0]}" if lost else ""


def recorded_files(part: Path) -> Iterator[tuple[Path, str]]:
    """Yield each file in a part of a record, `old` or `new`, with the real path that it stands for."""
    for folder, _, names in os.walk(part):
        for file in (Path(folder, name) for name in names):
            # The history stores each name as `=name=`, which no glob of a script matches.
            yield file, "".join(f"/{name[1:-1]}" for name in file.relative_to(part).parts)


def _publish(record: Path, filters: dict[str, bytes]) -> None:
    """Store the Bloom filters of the paths that a script's setup has read or found, in subfolders of `record`.

    Each file is named by its digest, so that workers with equal filters write only one.
    """
    for part, bits in filters.items():
        (record / part).mkdir(parents=True, exist_ok=True)
        write_file(record / part / hashlib.sha256(bits).hexdigest()[:16], bits)


def remove_history(run_folder: Path) -> None:
    """Delete the backups of the files that the training has replaced or removed, when the job has ended."""
    shutil.rmtree(run_folder / FOLDER, ignore_errors=True)


file_history = FileHistory()
