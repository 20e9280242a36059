"""The files that a run of `elaswave doctor SCRIPT` has in its sandbox."""

import os
import re
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from elaswave.base.kernels import library
from elaswave.launch import write_sandbox
from elaswave.launch.write_sandbox.process import FOLDER_VARIABLE

TENSORS = re.compile(rb'PK\x03\x04.{26}[^/]*/data\.pkl|.{4}\x00{4}\{"', re.DOTALL)
"""The beginning of a file of `torch.save`, which distributed checkpoints use too, or of safetensors."""
HEADER_BYTES = 512


def enter_sandbox() -> None:
    """Enter the write sandbox that the environment names, in place of any inherited from the fork server."""
    compiled = library.load(library.SEAL)
    assert compiled is not None
    compiled.elaswave_seal(os.fsencode(os.environ[FOLDER_VARIABLE]))


def copy_files(source: Mapping[str, str], target: Mapping[str, str]) -> None:
    """Give one sandbox what was written in another; each is given by its variables."""
    if _stand_ins(source).exists():
        shutil.copytree(_stand_ins(source), _stand_ins(target), symlinks=True, dirs_exist_ok=True)


class CheckpointWatch:
    """Finds the files with tensors that any process of the run writes from now on, whatever their names."""

    def __init__(self, sandbox: Mapping[str, str]) -> None:
        self._folder = _stand_ins(sandbox)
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
        for parent, _, names in os.walk(self._folder):
            for name in names:
                with suppress(OSError):  # the script has removed it meanwhile
                    status = os.stat(path := os.path.join(parent, name))
                    files.add((status.st_size, path, status.st_mtime_ns))
        return files


def _stand_ins(sandbox: Mapping[str, str]) -> Path:
    """Return the folder that receives a write sandbox's redirected files, given its environment variables."""
    return Path(sandbox[FOLDER_VARIABLE], "stand-ins")
