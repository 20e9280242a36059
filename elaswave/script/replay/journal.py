"""The journal of a job: what the job has told the script, as numbered lines in a file on each machine.

A line has the events of a whole step, or one event between two loops. Any process of the machine may append any line
without a lock. Readers take the first whole line of each number, and pass over repeated and torn ones.
"""

import fcntl
import json
import os
import posix
import tempfile
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from elaswave.launch.launch_settings import JOURNAL_VARIABLE

RECENT = 8  # lines that every worker holds, in case the one that writes them is lost
BLOCK_BYTES = 1 << 20
Line = tuple[int, bytes]  # its number, from 0, and its events as JSON


def encoded(lines: Iterable[Line]) -> bytes:
    """Each line begins with a line end, too, which parts it from one that a killed process has left unfinished."""
    numbered = [b"%d %s" % line for line in lines]
    return b"".join(b"\n%08x %s\n" % (zlib.crc32(text), text) for text in numbered)


def decoded(data: bytes) -> Iterator[Line]:
    for text in data.split(b"\n"):
        checksum, _, numbered = text.partition(b" ")
        if numbered and checksum == b"%08x" % zlib.crc32(numbered):
            number, _, events = numbered.partition(b" ")
            yield int(number), events


def in_order(lines: Iterable[Line], first: int) -> list[Line]:
    """The lines from number `first` on, each once, up to the first one that is missing."""
    ordered = list[Line]()
    for line in lines:
        if line[0] == first + len(ordered):
            ordered.append(line)
    return ordered


class Journal:
    """One process's access to the journal of its machine; without an agent that has one, to a file of its own.

    Attributes:
        num_lines: lines that this process has written or lived through, or has begun to.
    """

    def __init__(self) -> None:
        self.num_lines = 0
        self._descriptor = -1
        self._recent: deque[Line] = deque(maxlen=RECENT)
        self._num_written = 0  # all lines below this number were appended by this process, or by another before it
        self._unread: deque[Line] = deque()
        self._position = 0  # in the file, of the first byte that was not read

    def _file(self) -> int:
        if self._descriptor < 0:
            with suppress(KeyError, OSError):
                self._descriptor = posix.open(os.environ[JOURNAL_VARIABLE], os.O_RDWR | os.O_APPEND)  # past a seal
        if self._descriptor < 0:
            self._descriptor, path = tempfile.mkstemp()
            os.unlink(path)
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, os.O_APPEND)
        return self._descriptor

    @property
    def is_shared(self) -> bool:
        """Whether all processes of this node have the same file."""
        return JOURNAL_VARIABLE in os.environ

    @property
    def size(self) -> int:
        return os.fstat(self._file()).st_size

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    # -- writing -------------------------------------------------------------------------------------------------

    def add(self, events: list[Any]) -> None:
        self._recent.append((self.num_lines, json.dumps(events, separators=(",", ":")).encode()))
        self.num_lines += 1

    def write(self) -> None:
        """Append the recent lines that this process hasn't, as the worker that did so before may be lost."""
        self.append([line for line in self._recent if line[0] >= self._num_written])
        self._num_written = self.num_lines

    def append(self, lines: list[Line]) -> None:
        if lines:
            with suppress(OSError):  # a full disk must not end the training; new workers learn that lines are missing
                os.write(self._file(), encoded(lines))

    # -- reading -------------------------------------------------------------------------------------------------

    @property
    def has_unread(self) -> bool:
        return bool(self._unread)

    def accept(self, lines: Iterable[Line]) -> None:
        """Take those of some lines that are the next to live through."""
        self._unread.extend(in_order(lines, self.num_lines + len(self._unread)))

    def read(self, size: int) -> bool:
        """Accept the next lines of the file, as far as it had this size; returns whether there are unread ones."""
        length = BLOCK_BYTES
        while not self._unread and self._position < size:
            data = os.pread(self._file(), min(length, size - self._position), self._position)
            whole = data.rfind(b"\n") + 1
            if not whole and self._position + len(data) >= size:
                break  # the line is being written
            self.accept(decoded(data[:whole]))
            self._position += whole
            length = BLOCK_BYTES if whole else 2 * length
        return self.has_unread

    def next_line(self) -> list[Any]:
        self._recent.append(self._unread.popleft())
        self.num_lines += 1
        return json.loads(self._recent[-1][1])

    def lines_from(self, first: int, bytes_max: int | None = None) -> list[Line]:
        """The lines from a number on; fewer if the file lacks some, or once they have so many bytes."""
        size = self.size
        start = self._position_before(first, size)
        length = BLOCK_BYTES if bytes_max is None else bytes_max
        while True:
            data = os.pread(self._file(), size - start if bytes_max is None else length, start)
            is_to_end = start + len(data) >= size
            lines = in_order([*decoded(data), *(self._recent if is_to_end else ())], first)
            if first + len(lines) >= self.num_lines or (lines and not is_to_end) or (is_to_end and start == 0):
                return lines[: self.num_lines - first]
            # Repeated lines have misled the search, or one line is longer than what was read.
            if is_to_end:
                start = 0
            else:
                length *= 2

    def _position_before(self, number: int, size: int) -> int:
        """A place in the file, found by bisection, where lines have lower numbers than this."""
        low = 0
        high = size
        while high - low > BLOCK_BYTES // 16:
            middle = (low + high) // 2
            line = next(decoded(os.pread(self._file(), BLOCK_BYTES // 16, middle)), None)
            if line is not None and line[0] < number:
                low = middle
            else:
                high = middle
        return low
