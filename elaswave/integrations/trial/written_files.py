"""The files that a run of `elaswave doctor SCRIPT` has in its sandbox."""

import re
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from elaswave.launch import write_sandbox
from elaswave.launch.worker.sandbox_hooks import FOLDER_VARIABLE
from elaswave.launch.write_sandbox.folder import files_in

TENSORS = re.compile(rb'PK\x03\x04.{26}[^/]*/data\.pkl|.{4}\x00{4}\{"', re.DOTALL)
"""The beginning of a file of `torch.save`, which distributed checkpoints use too, or of safetensors."""
HEADER_BYTES = 512


def copy_files(source: Mapping[str, str], target: Mapping[str, str]) -> None:
    """Give one sandbox what was written in another; each is given by its variables."""
    if _redirected_folder(source).exists():
        shutil.copytree(_redirected_folder(source), _redirected_folder(target), symlinks=True, dirs_exist_ok=True)


class CheckpointWatch:
    """Finds the files with tensors that any process of the run writes from now on, whatever their names."""

    def __init__(self, sandbox: Mapping[str, str]) -> None:
        self._folder = _redirected_folder(sandbox)
        self._seen = self._files()

    def new_file(self) -> str:
        """Return the script's path of the largest file with tensors that is new since the last call; empty if none."""
        seen = self._seen
        self._seen = self._files()
        for _, path, _ in sorted(self._seen - seen, reverse=True):
            with suppress(OSError), open(path, "rb") as file:
                if TENSORS.match(file.read(HEADER_BYTES)):
                    return str(write_sandbox.original_of(path))
        return ""

    def _files(self) -> set[tuple[int, str, int]]:
        """Return the size, path and modification time of each file that the run has written into its sandbox."""
        files = set()
        for path in files_in(self._folder):
            with suppress(OSError):  # the script has removed it meanwhile
                status = path.stat()
                files.add((status.st_size, str(path), status.st_mtime_ns))
        return files


def _redirected_folder(sandbox: Mapping[str, str]) -> Path:
    """Return the folder that receives a write sandbox's redirected files, given its environment variables."""
    return Path(sandbox[FOLDER_VARIABLE], "stand-ins")
