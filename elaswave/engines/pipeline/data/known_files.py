"""Fingerprints data files, and reads a file only while its contents match its fingerprint.

A change of a file's *stamp* (size, mtime, ctime, inode) has its contents compared again. Only a file that is too large
for that, and is written while it is being read, is refused by its stamp. Files are read, not mapped, as a map of a file
that shrinks ends its process with SIGBUS.
"""

import hashlib
import math
import os
import time
import weakref
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Self

import numpy as np

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.errors import ConfigError
from elaswave.launch.command import MAY_DIFFER, may_differ

PROBES = 16
PROBE_BYTES = 4096
CHUNK_BYTES = 1 << 20
OPEN_FILES_MAX = 128
TICK_S = 0.02  # two writes within this time may give a file the same times
QUIET_S = 0.5  # a file that differs, and is not written for so long, is no copy on its way
COPYING_S_MAX = 5.0  # below the time after which a worker counts as hung
WRITTEN = (
    "was written or touched since the job began, and is too large to be compared whole; if it has the same contents, "
    f"resume. With {MAY_DIFFER}=contents, a job goes on in such a case"
)

type Stamp = tuple[int, int, int, int]  # a file's size, the times of its contents and of its inode, and that inode


@dataclass(frozen=True, slots=True)
class KnownFile:
    """A file as it was when it was listed.

    Attributes:
        probe: a digest of its size, and of `PROBES` evenly spaced blocks.
        whole: a digest of all its bytes; empty if it is too large for that.
    """

    name: str
    stamp: Stamp
    probe: str
    whole: str

    @property
    def path(self) -> Path:
        return Path(self.name)

    @property
    def size(self) -> int:
        return self.stamp[0]


class _Descriptor:
    """An open file, which is closed when nothing refers to it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.number = os.open(name, os.O_RDONLY)
        weakref.finalize(self, os.close, self.number)

    def stamp(self) -> Stamp:
        status = os.fstat(self.number)
        return status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino

    def describe(self, whole_bytes_max: int) -> KnownFile:
        """Fingerprint the file. If it was just written, first wait a clock tick, so that the next write shows."""
        stamp = self.stamp()
        if abs(SYSTEM.wall() - stamp[2] / 1e9) < TICK_S:
            time.sleep(TICK_S)
        size = stamp[0]
        if size <= PROBES * PROBE_BYTES:
            whole = self._digest(size, [0], size)
            return KnownFile(self.name, stamp, whole, whole)
        probe = self._digest(size, [(size - PROBE_BYTES) * n // (PROBES - 1) for n in range(PROBES)], PROBE_BYTES)
        whole = self._digest(size, [*range(0, size, CHUNK_BYTES)], CHUNK_BYTES) if size <= whole_bytes_max else ""
        return KnownFile(self.name, stamp, probe, whole)

    def _digest(self, size: int, starts: list[int], count: int) -> str:
        digest = hashlib.sha256(f"{size} ".encode())
        for start in starts:
            digest.update(os.pread(self.number, count, start))
        return digest.hexdigest()[:16]


def know(path: Path, whole_bytes_max: int = 0) -> KnownFile:
    """Fingerprint a file by a few blocks, and by all bytes if it has at most `whole_bytes_max`. Raises OSError."""
    return _Descriptor(str(path)).describe(whole_bytes_max)


@lru_cache(OPEN_FILES_MAX)
def _recently_opened(reader: Reader, attempt: int) -> _Descriptor:
    """Open a reader's file, keeping the most recent ones open; a new `attempt` opens it afresh."""
    return _Descriptor(reader.file.name)


class Reader:
    """Reads a known file, and raises ConfigError in place of giving other bytes.

    Attributes:
        file: has the stamp with which its contents were last found to be the known ones.
    """

    def __init__(
        self,
        file: KnownFile,
        *,
        key: str = "data.path",
        stays_open: bool = False,
        remedy: str = "put it back as it was",
    ) -> None:
        """With `stays_open`, the file may be deleted or replaced once read. `key` and `remedy` go into errors."""
        self.file = file
        self._stays_open = stays_open
        self._key = key
        self._remedy = remedy
        self._kept: _Descriptor | None = None
        self._attempt = 0
        self._made_s = SYSTEM.wall()
        self._error: ConfigError | None = None

    def check(self) -> KnownFile:
        """Return the file with its present stamp; raise ConfigError unless it has the known contents."""
        self.read(0, 0)
        return self.file

    def read(self, offset: int, count: int) -> np.ndarray:
        """Read `count` bytes at `offset`. If the file has changed, retry briefly, as it may be being copied back."""
        deadline = None
        earlier: object = None
        while self._error is None:
            try:
                opened = self._kept or _recently_opened(self, self._attempt)
                self._kept = opened if self._stays_open else None
                data = _read(opened.number, offset, count)
                if (state := opened.stamp()) == self.file.stamp and len(data) == count:
                    return data
                is_same = self._is_same(opened)
                why = "has changed since the job began"
            except OSError as error:
                state, is_same, why = error.errno, False, f"cannot be read: {error.strerror}"
            deadline = deadline or Deadline(COPYING_S_MAX)
            if deadline.passed() or (state == earlier and not is_same):
                self._error = ConfigError(self._key, self.file.name, f"{why}; {self._remedy}, and resume")
            elif not is_same:
                time.sleep(QUIET_S)
                self._kept = None
                self._attempt += 1
            earlier = state
        raise self._error

    def _is_same(self, opened: _Descriptor) -> bool:
        """Return whether a file with a changed stamp still has the known contents; if so, adopt the new stamp."""
        known = self.file
        if opened.stamp()[0] != known.size:
            return False
        present = opened.describe(known.size if known.whole else 0)
        if replace(present, stamp=known.stamp) != known:
            return False
        # It was written if its ctime is later than this reader's creation, and its mtime or inode is new.
        is_written = present.stamp[2] / 1e9 > self._made_s and present.stamp[1::2] != known.stamp[1::2]
        if is_written and not known.whole and not may_differ("contents", os.environ):
            raise ConfigError(self._key, known.name, WRITTEN)
        self.file = present
        return True


def _read(descriptor: int, offset: int, count: int) -> np.ndarray:
    """Read up to `count` bytes, which may be more than one call gives."""
    data = np.empty(count, np.uint8)
    done = 0
    while done < count and (more := os.preadv(descriptor, [data[done:].data], offset + done)):
        done += more
    return data[:done]


@dataclass(frozen=True, slots=True)
class FileArray:
    """An array that starts `offset` bytes into a file. Slicing its first dimension reads just those rows."""

    reader: Reader
    dtype: np.dtype
    shape: tuple[int, ...]
    offset: int = 0

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, key: slice | tuple[slice, *tuple[Any, ...]]) -> np.ndarray:
        rows, *others = key if isinstance(key, tuple) else (key,)
        start, stop, step = rows.indices(len(self))
        count = max(0, stop - start)
        row_bytes = math.prod(self.shape[1:]) * self.dtype.itemsize
        data = self.reader.read(self.offset + start * row_bytes, count * row_bytes)
        return data.view(self.dtype).reshape(count, *self.shape[1:])[::step, *others]

    def flatten(self) -> Self:
        return replace(self, shape=(math.prod(self.shape),))
