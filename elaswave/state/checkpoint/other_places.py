"""Where a last checkpoint goes if its own folder fails: `last/` in the run folder, and then a temporary folder."""

import os
import stat
import tempfile
from pathlib import Path

from elaswave.base.files import PRIVATE_FOLDER
from elaswave.state.checkpoint.folders import LAST_SUBFOLDER


def in_run_folder(failed: Path, run_folder: Path | None) -> Path | None:
    """Return the place in the run folder; None if the job has none, or that is the one that has failed."""
    return None if run_folder is None or failed == run_folder / LAST_SUBFOLDER else run_folder / LAST_SUBFOLDER


def make_temporary(name: str) -> Path:
    """Return a folder in `TMPDIR` that only this user can enter; all workers of a machine get it by the same `name`.

    Raises OSError if it can't be made, or if something else has that name.
    """
    folder = Path(tempfile.gettempdir(), f"elaswave-{name}")
    folder.mkdir(PRIVATE_FOLDER, exist_ok=True)
    status = folder.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o777 & ~PRIVATE_FOLDER:
        raise PermissionError(f"{folder} is not a private folder of this user")
    return folder
