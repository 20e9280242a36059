"""Tells whether a script that has failed again has got any further: it has gone on from a newer snapshot.

This decides only where `resumes` can't name the checkpoint that was loaded, as in a script without an optimizer of
torch. A snapshot is a file that one round writes and the next one reads. After an error, a worker notes a digest of
each such file, and its agent compares them with those of the round before.

Otherwise, progress means that the script has resumed from a later step than at its previous start. Files are seen only
if Python opens them, as `torch.load` does, and not in object stores.
"""

import contextlib
import hashlib
import os
import stat
import sys
from collections.abc import Iterable
from typing import Any

from elaswave.base.patches import Patch
from elaswave.launch import mailbox
from elaswave.launch.mailbox import Mailbox, Topic

FILES_READ = Patch(
    name="files-read",
    reads=("sys:addaudithook",),
    reason=(
        "After an error, the files that an unedited script opens tell whether it has resumed from a newer checkpoint."
    ),
    tested="python",
    switch="Only after a restart for an error; `--max-restarts=0`.",
)

ROUND_BEFORE = "ELASWAVE_ROUND_BEFORE"  # wall times at which the round before began, and this one
TAIL_BYTES = 1 << 16  # the end of a file of `torch.save` has the checksums of its tensors


def variables(began_before_s: float, begins_s: float) -> dict[str, str]:
    """Return the environment variable that makes the workers of a round `watch` the files that they read."""
    return {ROUND_BEFORE: f"{began_before_s} {begins_s}"}


def watch() -> None:
    """Tell the agent which files from before the restart this worker reads, if the agent has asked for that.

    Their digests show whether a script that fails again has resumed from a newer snapshot. Call this before the script
    begins.
    """
    if not (times := os.environ.pop(ROUND_BEFORE, "")):
        return
    first_s, last_s = map(float, times.split())
    seen: set[tuple[int, int]] = set()

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        """Post the digest of a file that is opened for reading, if the previous start wrote it (audit hook)."""
        # The arguments of an "open" event are the path (or a descriptor), the mode and the flags.
        if event != "open" or arguments[2] & os.O_ACCMODE != os.O_RDONLY or isinstance(arguments[0], int):
            return
        with contextlib.suppress(OSError, ValueError):
            status = os.stat(arguments[0])
            is_new = stat.S_ISREG(status.st_mode) and status.st_size and first_s <= status.st_mtime < last_s
            if is_new and (status.st_dev, status.st_ino) not in seen:
                seen.add((status.st_dev, status.st_ino))  # first, as reading it below is such an event, too
                mailbox.post(Topic.SNAPSHOT_READ, _digest_of(arguments[0], status.st_size))

    FILES_READ.check()
    sys.addaudithook(on_event)


def _digest_of(path: str, size: int) -> str:
    with open(path, "rb") as file:
        file.seek(max(0, size - TAIL_BYTES))
        return f"{size}-{hashlib.sha256(file.read(TAIL_BYTES)).hexdigest()}"


def snapshots_read(mailboxes: Iterable[Mailbox]) -> set[str]:
    """Return the digests of the files that these workers have read, and that the round before had written."""
    return {digest for worker_mailbox in mailboxes for digest in worker_mailbox.facts(Topic.SNAPSHOT_READ)}
