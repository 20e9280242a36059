"""Which paths a sealed process may change."""

import os
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any


def absolute(path: Any, dir_fd: int | None = None) -> str:
    """The path that an argument of a function of `os` means, without symbolic links in its folders."""
    text = os.fsdecode(path)
    if dir_fd is not None:
        text = os.path.join(f"/proc/self/fd/{dir_fd}", text)
    folder, name = os.path.split(text.rstrip("/") or "/")
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))


@dataclass(slots=True)
class SealRules:
    """What exists belongs to the other workers.

    The beginning of a script may create what is missing: on a new machine it has to download its data. Code between
    the steps may not, as it would write untrained weights under names that the others have removed since.

    Attributes:
        job_paths: beginnings of the paths that elaswave itself writes.
        before_creating: called before the beginning of the script creates something.
        may_create: the script has not reached its training yet.
        temporary: what `tempfile` has made here; no other process knows these names.
        created: what the beginning of the script has created here.
    """

    job_paths: tuple[str, ...] = ()
    before_creating: Callable[[], None] = lambda: None
    may_create: bool = True
    temporary: set[str] = field(default_factory=set)
    created: set[str] = field(default_factory=set)

    def owns(self, path: str) -> bool:
        if path in self.created or path.startswith(self.job_paths):
            return True
        while path not in self.temporary and path != "/":
            path = os.path.dirname(path)
        return path in self.temporary

    def allows(self, path: str) -> bool:
        """Whether a path may be written or created; one that is created becomes this process's own."""
        if self.owns(path):
            return True
        if not self.may_create or os.path.lexists(path):
            return False
        self.before_creating()
        if os.path.lexists(path):
            return False
        self.created.add(path)
        return True

    def forget(self, path: str) -> None:
        """The path is gone; what appears there later is another process's."""
        self.created.discard(path)
        self.temporary.discard(path)


def is_special(path: str) -> bool:
    """Whether this is a device, pipe or socket, which stores nothing."""
    try:
        return not stat.S_ISREG(os.stat(path).st_mode)
    except OSError:
        return False
