"""The witness file, which decides which side of a job goes on after a network partition."""

import os
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path

from elaswave.base.background_writes import background
from elaswave.base.files import BY_UMASK

WITNESS_FOLDER = "witness"


def file_witness(run_folder: Path | None, owner: str) -> Callable[[str], bool | None]:
    """Return a function that takes the witness file of a given name.

    Only one side of a network partition can take it, and that side may continue.

    It returns True when this call created the file, False when another node had created it, None when there is no
    shared storage. Creating a file exclusively is atomic on local file systems and on NFS from version 3 on.

    Names are LINEAGE-NUMBER. Number 0 is created when the job forms; a node that doesn't see it has other storage, and
    no witness. A node finds that out by taking LINEAGE-NODE_ID, for which no other competes.

    It raises OSError if the file can't be created, as on a full disk; and TimeoutError if the storage stalls. Then the
    attempt goes on, and a later call returns its outcome.
    """
    attempts = dict[str, Future[bool | None]]()

    def attempt(path: Path) -> None:
        """Create the witness file, the tie-breaker of a partition, and store the outcome or error in its future."""
        try:
            attempts[path.name].set_result(_create(path, owner))
        except OSError as error:
            attempts[path.name].set_exception(OSError(f"the disk of {run_folder} takes no new file ({error.strerror})"))

    def take(name: str) -> bool | None:
        """Try to create the witness file `name` in the background; see `file_witness` for results and errors."""
        if run_folder is None:
            return None
        if name not in attempts:
            attempts[name] = Future()
            background.write(attempts[name], partial(attempt, run_folder / WITNESS_FOLDER / name))
        if not attempts[name].done():
            raise TimeoutError(f"the disk of {run_folder} does not answer")
        return attempts.pop(name).result()

    return take


def _create(path: Path, owner: str) -> bool | None:
    """Create a witness file; return False if it exists, and None if the job's witness number 0 is not visible."""
    lineage, _, number = path.name.rpartition("-")
    if number != "0" and not path.with_name(f"{lineage}-0").exists():
        return None
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, BY_UMASK)
    except FileExistsError:
        return False
    with suppress(OSError), os.fdopen(descriptor, "w") as file:  # only the file's existence counts
        file.write(owner + "\n")
    return True
