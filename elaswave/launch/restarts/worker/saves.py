"""`torch.save` in a script that keeps its processes: it leaves no cut file, and the agent and the watch know of it.

When another rank fails, a process that is inside `torch.save` gets up to 30 s to finish. That also helps a file that
the script has opened itself, which is written in place. A warning names the file whose save was interrupted.
"""

import contextlib
import errno
import functools
import io
import os
import secrets
from collections.abc import Callable, Generator
from typing import Any

import torch

from elaswave.base.log import Notices, log
from elaswave.base.patches import Patch
from elaswave.launch import launch_settings
from elaswave.launch.restarts.board import Save, SharedProgress
from elaswave.launch.restarts.staged_files import StagedFile, hidden_beside, target_of
from elaswave.launch.restarts.worker.resume_watch import ResumeWatch
from elaswave.launch.unedited import marks

ATOMIC_SAVE = Patch(
    name="atomic-save",
    replaces=("torch:save", "torch.serialization:save"),
    reason=(
        "A process of an unedited script that is ended within `torch.save` would leave a cut file in place of its "
        "checkpoint. The file is written beside its place, and renamed when it is complete."
    ),
    tested="torch",
    switch="`ELASWAVE_ATOMIC_SAVE=0`: files are written in place, and saves of weights alone are not seen.",
)


class Saver:
    """The saves of one worker, and of processes that it forks; only rank 0 has a `watch`."""

    def __init__(self, board: SharedProgress, rank: int, local_rank: int, watch: ResumeWatch | None) -> None:
        """Prepare a worker's atomic `torch.save`, which reports each save to the agent through the shared `board`."""
        self._board = board
        self._rank = rank
        self._local_rank = local_rank
        self._watch = watch
        self._pid = os.getpid()
        self._running: list[Save] = []  # threads and signal handlers may save at the same time
        self._notices = Notices(log)

    def install(self) -> None:
        """Replace `torch.save` by a version that leaves no cut file, for as long as the script is not elastic."""
        ATOMIC_SAVE.check()
        plain_save = torch.save

        @functools.wraps(plain_save)
        def save(obj: object, f: Any, *arguments: Any, **options: Any) -> None:
            if isinstance(f, io.BytesIO) or not marks.is_plain():
                plain_save(obj, f, *arguments, **options)
            else:
                self.save(obj, f, lambda file: plain_save(obj, file, *arguments, **options))

        torch.save = save
        torch.serialization.save = save  # the name by which pickle finds it

    def save(self, content: object, file: Any, write: Callable[[Any], None]) -> None:
        """Do one `torch.save` of `content` to `file`, atomically if possible, and let the agent know of it.

        `write` calls torch's own function with the path or file object to write to.
        """
        watch = self._watch if os.getpid() == self._pid else None
        path = os.fspath(file) if isinstance(file, str | os.PathLike) else None
        with contextlib.nullcontext() if watch is None else watch.saving(content):
            if not isinstance(path, str) or not self._save_staged(path, write, watch):
                with self._posted((str(path or getattr(file, "name", "a file")), "")):
                    write(file)

    def _save_staged(self, path: str, write: Callable[[Any], None], watch: ResumeWatch | None) -> bool:
        """Write a file beside its place, then rename it; return False if it has to be written in place."""
        if (target := target_of(path)) is None:
            return False
        is_only_writer = os.getpid() == self._pid and all(busy != str(target) for busy, _ in self._running)
        # With a fixed name, the next save cleans up after a killed one; concurrent saves need different names.
        key = str(self._rank) if is_only_writer else secrets.token_hex()
        file = StagedFile(target, hidden_beside(target, key, "partial"))
        with self._posted((str(target), str(file.folder))), contextlib.ExitStack() as stack:
            stack.callback(file.clean_up)
            try:
                staged = file.prepare(os.path.basename(path))
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):  # writing in place might destroy the file
                    raise
                if target.exists():
                    self._notices.tell(
                        "in place",
                        f"{path} is overwritten in place, as no file can be made beside it: {error.strerror}",
                    )
                return False
            try:
                write(str(staged))
            except (OSError, RuntimeError) as error:
                if target.exists():
                    switch = f"{launch_settings.ATOMIC_SAVE}=0"
                    error.add_note(f"{path} is unchanged. Its disk needs room for a second copy, or {switch}")
                raise
            file.publish(staged, None if watch is None else watch.keep_until_resumed)
        return True

    @contextlib.contextmanager
    def _posted(self, save: Save) -> Generator[None]:
        """Show the agent a save as running in this context, so that it delays SIGTERM, or cleans up after a kill."""
        self._running.append(save)
        self._post()
        try:
            yield
        finally:
            self._running.remove(save)
            self._post()

    def _post(self) -> None:
        if os.getpid() == self._pid:
            self._board.post_saves(self._local_rank, self._running)
