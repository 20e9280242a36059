"""The witness file, which decides which side of a job goes on after a network partition."""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

WITNESS_FOLDER = "witness"


def file_witness(run_folder: Path | None, owner: str) -> Callable[[str], bool | None]:
    """A function that takes the witness of a given name: only one side of a network partition can, and may continue.

    It returns True when this call created the file, False when another node had created it, None when there is no
    shared storage. Creating a file exclusively is atomic on local file systems and on NFS from version 3 on.

    Names are LINEAGE-NUMBER. Number 0 is created when the job forms; a node that doesn't see it has other storage, and
    no witness. A node finds that out by taking LINEAGE-NODE_ID, for which no other competes.
    """

    def take(name: str) -> bool | None:
        if run_folder is None:
            return None
        path = run_folder / WITNESS_FOLDER / name
        lineage, _, number = name.rpartition("-")
        if number != "0" and not path.with_name(f"{lineage}-0").exists():
            return None
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            return False
        except OSError:
            return None
        with suppress(OSError), os.fdopen(descriptor, "w") as file:  # the name counts, also on a full disk
            file.write(owner + "\n")
        return True

    return take
