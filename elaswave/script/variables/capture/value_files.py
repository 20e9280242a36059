"""Tensors and arrays that are too large for a message: each lies in a file of the run folder, which its record names.

Only those that no other worker has are written; see `large_values`. A change is written at once, one tensor at a time.
Beyond `ALWAYS_BYTES`, that may take only a small share of the job's time. Until a value is written, its record names no
file, so whoever would restore it finds that it is lost, and never takes an older one.
"""

import json
import os
import re
import shutil
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch

from elaswave.base.clock import SYSTEM
from elaswave.base.files import make_private_folder, write_file
from elaswave.launch.worker import successor
from elaswave.run.run_folder import current_run_folder
from elaswave.script.variables.capture.leaves import Array
from elaswave.script.variables.capture.nodes import Node, PathKinds, Scan
from elaswave.script.variables.capture.records import FILE_HEAD, Record, data_of

ALWAYS_BYTES = 16 << 20  # so much is written whenever it has changed
TIME_SHARE = 0.02  # of the job's time, that larger changes may take
SAVED_UP_S = 10.0  # the most of that time that can be saved up, and what a job begins with
ROOM = 4  # times its size, that a write leaves free for checkpoints
COMMITS_KEPT = 3  # a file outlasts its record, to which a rollback or a checkpoint may still go back
NAME = re.compile(r"[0-9a-f]{16}")


class ValueFiles:
    """Writes one worker's changed arrays to files, and removes those that no record names any more.

    Attributes:
        unique: the paths whose arrays are written.
    """

    def __init__(self) -> None:
        self.unique = PathKinds()
        self._next_write_s = SYSTEM.monotonic() - SAVED_UP_S / TIME_SHARE
        self._owed = dict[str, Node]()  # by path, the values that have changed since they were written
        self._unannounced = list[Node]()  # those of them that have no record yet
        self._names = dict[str, str]()  # by path
        self._outdated = deque[tuple[int, str]]()  # names, each after the number of commits when it was replaced

    @property
    def has_work(self) -> bool:
        """Whether `take` would add to a scan that has found no change."""
        return bool(self._unannounced) or (bool(self._owed) and SYSTEM.monotonic() >= self._next_write_s)

    def add_unique(self, paths: Collection[str], nodes: Iterable[Node]) -> None:
        """Write the values at these paths from now on, beginning with those that the `nodes` have left out."""
        added = PathKinds()
        added.update(path for path in paths if path not in self.unique)
        self.unique.update(paths)
        for node in nodes if added else ():
            if node.path in added and (node.is_reported if isinstance(node, Array) else node.is_given_up):
                self._unannounced.append(node)

    def take(self, scan: Scan, commits: int) -> None:
        """Write the arrays that have changed, if there is time, and name their files in the changes of a scan."""
        if not (self.unique or self._names):
            return
        for node in self._unannounced:
            if node.parent is not None and node.path not in scan.changes:
                node.report_as_file(scan)
        self._unannounced = []
        for path, change in scan.changes.items():
            if change is not None and change.is_probe:
                continue
            self._owed.pop(path, None)
            if path in self._names:
                self._outdated.append((commits, self._names.pop(path)))
            if change is not None and change.head.startswith(FILE_HEAD):
                self._owed[path] = scan.nodes[path]
        self._write_owed(scan)
        while self._outdated and self._outdated[0][0] + COMMITS_KEPT <= commits:
            with suppress(OSError):
                _path_of(self._outdated.popleft()[1]).unlink()

    def _write_owed(self, scan: Scan) -> None:
        """Write all owed arrays, or none: a part of a model is of no use. An unlimited scan always has the time."""
        arrays = {path: node.reference() for path, node in self._owed.items() if isinstance(node, Array)}
        arrays = {path: array for path, array in arrays.items() if array is not None}
        size = sum(array.nbytes for array in arrays.values())
        began_s = SYSTEM.monotonic()
        if size > ALWAYS_BYTES and scan.is_limited and began_s < self._next_write_s:
            return
        owed = self._owed
        self._owed = {}
        if not arrays:
            return
        with suppress(OSError):  # what isn't written keeps its record without a file
            _make_folder(size)
            for path, array in arrays.items():
                name = os.urandom(8).hex()
                write_file(_path_of(name), _data_on_host(array))
                self._names[path] = name
                owed[path].report_as_file(scan, name)
        if size > ALWAYS_BYTES:
            earliest_s = max(self._next_write_s, began_s - SAVED_UP_S / TIME_SHARE)
            self._next_write_s = earliest_s + (SYSTEM.monotonic() - began_s) / TIME_SHARE


def _folder() -> Path:
    if (run_folder := current_run_folder()) is None:
        raise FileNotFoundError("there is no run folder")
    return successor.values_folder_in(run_folder)


def _make_folder(size: int) -> None:
    """Create the folder of the files; raise OSError unless it has ample room for `size` bytes."""
    make_private_folder(_folder())
    if shutil.disk_usage(_folder()).free < ROOM * size:
        raise OSError("there is too little room")


def _path_of(name: Any) -> Path:
    """Return the file that another process has named; raise OSError if that is no such name."""
    if not (type(name) is str and NAME.fullmatch(name)):
        raise FileNotFoundError("the value is in no file")
    return _folder() / name


def _data_on_host(array: Any) -> bytes:
    """Return an array's bytes, wherever it lies; this waits for its device."""
    return array.tobytes() if type(array) is np.ndarray else data_of(array.detach().cpu())


def read(name: Any) -> bytes:
    """Return the bytes that a record names. Raises OSError if they weren't written, or this host can't see them."""
    return _path_of(name).read_bytes()


def is_in_file(record: Record) -> bool:
    return record.head.startswith(FILE_HEAD)


def files_of(records: Iterable[Record]) -> dict[str, torch.Tensor]:
    """Return the files that these records name, for a checkpoint; they are mapped, and take no memory."""
    files = dict[str, torch.Tensor]()
    for record in filter(is_in_file, records):
        with suppress(OSError, RuntimeError):  # torch raises the second one if it can't map a file
            path = _path_of(json.loads(record.head)[1])
            files[path.name] = torch.from_file(str(path), shared=False, size=path.stat().st_size, dtype=torch.uint8)
    return files


def adopt(files: Mapping[str, torch.Tensor] | None) -> None:
    """Put a checkpoint's `files_of` into this run's folder, unless another worker has."""
    for name, data in (files or {}).items():
        with suppress(OSError):  # whoever needs the value finds that it is lost
            if not (path := _path_of(name)).exists():
                _make_folder(data.nbytes)
                write_file(path, data_of(data))
