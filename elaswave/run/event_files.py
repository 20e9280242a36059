"""The event files of a run: `events/*.jsonl` in its folder, one for each process, with one line per event.

A written line survives SIGKILL of its process, since the kernel has it. No other process writes to the file, so at most
its last line can be incomplete. While the storage stalls or is full, events wait in memory.

A process waits half a second for such storage, once, and at its end up to a minute. Agents don't depend on the run
folder, as workers leave their errors and requests in the agent's memory. So an outage changes no restart, fallback or
stop, and a script that keeps its processes restarts without the folder.
"""

import heapq
import json
import os
import re
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pydantic_core import from_json

from elaswave.base.background_writes import background
from elaswave.base.files import as_result, open_for_appending
from elaswave.base.formatting import bounded_integer, for_json
from elaswave.base.log import log
from elaswave.run.event_reading import RawEvent, time_of
from elaswave.run.events import Kind
from elaswave.run.run_folder import EVENTS_FOLDER

WAITING_MAX = 20_000  # limit of events that wait in memory; the oldest are dropped first

_encoder = json.JSONEncoder(separators=(",", ":"), default=str, allow_nan=False)


def _encode(event: RawEvent) -> str:
    """Return an event as compact JSON, converting values that JSON lacks, such as NaN."""
    try:
        return _encoder.encode(event)
    except ValueError:
        return _encoder.encode(for_json(event))


class JsonlSink:
    """A sink that appends events to this process's file, one line of JSON each.

    It never raises: the next event retries a failed write, and the first error is printed to stderr.

    The first event creates the file. That of a worker without a rank (a spare) is `worker-<worker_id>.jsonl`, and is
    renamed to `rank-<rank>-<worker_id>.jsonl` by the first event with a rank; a node writes `node-<id>.jsonl`.
    Without a run folder, events wait for `open`. Only the thread of `background` touches the file.
    """

    def __init__(
        self, run_folder: str | Path | None = None, *, worker_id: str | None = None, node_id: str | None = None
    ) -> None:
        """Prepare the event file of a worker or of a node: with a `run_folder`, give exactly one of the two ids."""
        if run_folder is not None and (worker_id is None) == (node_id is None):
            raise ValueError("pass either worker_id or node_id")
        self._folder = None if run_folder is None else Path(run_folder) / EVENTS_FOLDER
        self._worker_id = worker_id
        self._node_id = node_id
        self._rank: object = None
        self._fd: int | None = None
        self._has_final_name = False
        self._is_closed = False
        self._has_warned = False
        self._waiting: deque[str] = deque(maxlen=WAITING_MAX)
        self._unwritten = b""  # bytes that were taken from `_waiting`, but are not yet in the file
        self.path: Path | None = None

    def open(self, run_folder: Path, node_id: str) -> None:
        """Write the waiting events and all later ones to the file of a node; it may be another one than before."""

        def switch() -> None:
            """Close the present event file, and write the queued events to the node's file in the new run folder."""
            self._close_file()
            self._folder = run_folder / EVENTS_FOLDER
            self._node_id = node_id
            self._has_final_name = False
            self._write_waiting()

        background.write((self, "open"), switch)

    def emit(self, event: RawEvent) -> None:
        """Queue an event as a line of JSON, and have the background thread write it.

        The caller waits briefly for the write, except for spans; for an injected fault it waits longer.
        """
        try:
            line = _encode(event) + "\n"
        except Exception as error:  # an error in telemetry must not end the training
            self._warn_once(error)
            return
        if self._is_closed:
            return
        if self._worker_id is not None and self._rank is None:
            self._worker_id = event.get("worker_id", self._worker_id)  # the fork of a spare has an id of its own
            self._rank = event.get("rank")
        self._waiting.append(line)  # a full queue drops its oldest event
        if self._folder is not None:
            background.write(self, self._write_waiting, waits=event.get("kind") != Kind.SPAN)
        if event.get("kind") == Kind.FAULT:  # it may be this process's last
            background.flush()

    def close(self) -> None:
        """Write the waiting events, and close the file. What can't be written is lost."""

        def finish() -> None:
            self._write_waiting()
            self._waiting.clear()
            self._close_file()

        self._is_closed = True
        if self._waiting or self._fd is not None:
            background.write(self, finish)
            background.flush()

    def _write_waiting(self) -> None:
        """Append the queued lines to the file, in the background thread. After an error, the next call retries them."""
        try:
            while self._folder is not None and (self._unwritten or self._waiting):
                if not self._has_final_name:
                    self._open_or_rename(self._folder, self._rank)
                assert self._fd is not None
                if not self._unwritten:
                    self._unwritten = as_result("".join([self._waiting.popleft() for _ in range(len(self._waiting))]))
                self._unwritten = self._unwritten[os.write(self._fd, self._unwritten) :]
        except OSError as error:
            self._warn_once(error)

    def _open_or_rename(self, folder: Path, rank: object) -> None:
        """Open this process's file, or rename it once the worker has a rank."""
        if self._node_id is not None:
            path = folder / f"node-{self._node_id}.jsonl"
        else:
            path = folder / (f"rank-{rank}-" if isinstance(rank, int) else "worker-")
            path = path.with_name(f"{path.name}{self._worker_id}.jsonl")
        if self._fd is None:
            folder.mkdir(parents=True, exist_ok=True)
            self._fd = open_for_appending(path)
        elif self.path is not None and path != self.path:
            self.path.rename(path)
        self.path = path
        self._has_final_name = self._node_id is not None or isinstance(rank, int)

    def _close_file(self) -> None:
        """Close the file; lines that were only partly written, or not at all, are lost."""
        self._unwritten = b""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _warn_once(self, error: Exception) -> None:
        """Warn that events can't be written, but only for the first error."""
        if self._has_warned:
            return
        self._has_warned = True
        log.warning(f"cannot write {self.path or self._folder}, events may be lost: {error}")


CHUNK_BYTES = 1 << 20  # limit of bytes read from one file at a time
LONG_INTEGER = re.compile(rb"(?<![.\d])\d{19}")  # matches every integer that may have more than 64 bits


class Follower:
    """Tails all event files of a run, whose folder may not exist yet; knows them by inode, as they are renamed."""

    def __init__(self, run_folder: str | Path) -> None:
        self.run_folder = Path(run_folder)
        self._offsets: dict[tuple[int, int], int] = {}  # bytes read so far, by each file's (device, inode)

    def poll(self) -> list[dict[str, Any]]:
        """Return the new events in order of time, from at most `CHUNK_BYTES` of each file.

        An incomplete last line waits for the next call.
        """
        return sorted((event for path in self.files() for event in self._read(path) or ()), key=time_of)

    def stream(self) -> Iterator[dict[str, Any]]:
        """Return an iterator over all unread events, in order of time; it holds only a part of each file in memory."""
        return heapq.merge(*map(self._events_of, self.files()), key=time_of)

    def drain(self) -> list[dict[str, Any]]:
        """Return all unread events as a list, in order of time."""
        return sorted(self.stream(), key=time_of)

    def skip(self, status: os.stat_result, offset: int) -> None:
        """Continue reading the file with this `status` at `offset`, which must be the beginning of a line."""
        self._offsets[status.st_dev, status.st_ino] = offset

    def _events_of(self, path: Path) -> Iterator[dict[str, Any]]:
        """Yield the unread events of a file. Each part is sorted, as a clock that was set back disorders events."""
        while (chunk_events := self._read(path)) is not None:
            yield from sorted(chunk_events, key=time_of)

    def files(self) -> list[Path]:
        """Return the paths of the run's event files, one for each process; none if the folder can't be read."""
        try:
            return sorted((self.run_folder / EVENTS_FOLDER).glob("*.jsonl"))
        except OSError:  # the storage is down, or `latest` has just become a newer run, which has no events yet
            return []

    def _read(self, path: Path) -> list[dict[str, Any]] | None:
        """Return the events in the next part of a file, or None if there is nothing new."""
        try:
            with path.open("rb") as file:
                status = os.fstat(file.fileno())
                key = (status.st_dev, status.st_ino)
                start = self._offsets.get(key, 0)
                if status.st_size <= start:
                    return None
                file.seek(start)
                data = file.read(CHUNK_BYTES)
        except OSError:  # renamed since it was listed; found under its new name next time
            return None
        end = data.rfind(b"\n") + 1
        if not end and len(data) == CHUNK_BYTES:  # no event is this long: skip the garbage
            self._offsets[key] = start + len(data)
            return []
        if not end:
            return None
        self._offsets[key] = start + end
        return parse_lines(data[:end])[0]


def parse_lines(data: bytes) -> tuple[list[dict[str, Any]], int]:
    """Return the events in some complete lines, and the number of lines that are no JSON objects."""
    has_no_long_integers = LONG_INTEGER.search(data) is None
    values = [_parse_line(line, has_no_long_integers) for line in data.splitlines() if line]
    events = [value for value in values if isinstance(value, dict)]
    return events, len(values) - len(events)


def _parse_line(line: bytes, may_use_fast_parser: bool) -> Any:
    """Return the value in a line, or None if it is not JSON.

    The fast parser refuses some text, such as half surrogate pairs, so `json` gets a second try.
    """
    if may_use_fast_parser:
        try:
            return from_json(line)
        except ValueError:
            pass
    try:
        return json.loads(line, parse_int=bounded_integer)
    except ValueError, RecursionError:
        return None
