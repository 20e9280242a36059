"""Remembers for this user which changed methods of a framework have passed `elaswave doctor SCRIPT`.

Each is an empty file, whose name has the method and the digest of its source. So nothing can be damaged or half
written, and doctors that run at once don't disturb each other. Each release of ElasWave has a folder of its own.

A job that relies on such a method logs one line that the release has passed `doctor`. If the folder can't be written,
`doctor` says so, and jobs go on falling back. Each host reads its own folder. If a job starts on a host that lacks the
files, all its hosts fall back, and each says so.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from elaswave.base.version import VERSION

TRIAL_VARIABLE = "ELASWAVE_TRIAL_FOLDER"  # marks the doctor's processes, as forks show their server's variables


def folder() -> Path:
    """Return the folder with the files. As the XDG rules demand, a relative `XDG_STATE_HOME` is ignored."""
    chosen = os.environ.get("XDG_STATE_HOME", "")
    states = chosen if os.path.isabs(chosen) else os.path.expanduser("~/.local/state")
    return Path(states, "elaswave", "tried", VERSION)


def has_passed(source: str) -> bool:
    return os.path.isfile(folder() / source)


def is_allowed(source: str) -> bool:
    """Return whether a job may rely on an untested source: it has passed, or the doctor is trying it now."""
    return TRIAL_VARIABLE in os.environ or has_passed(source)


def remember(sources: Iterable[str]) -> None:
    """Note that these sources have passed; raise OSError if that can't be written."""
    folder().mkdir(parents=True, exist_ok=True)
    for source in sources:
        (folder() / source).write_bytes(b"")
