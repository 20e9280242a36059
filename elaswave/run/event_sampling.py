"""Reads what displays need of a long run, in a time that doesn't grow with its steps.

The files of nodes are small, and tell when the members have changed. Those of workers are in order of time, so that
the lines around a moment are found by bisection.

From 8 MB of events on, `top` and `serve` start from such a sample. It has the run's beginning and end, the newest
membership changes, and 600 steps for the curves. Of hundreds of recoveries, the old ones are omitted. The displays
count only the batches that are rechecked while they watch.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from elaswave.run.event_files import Follower, parse_lines
from elaswave.run.event_reading import as_integer, time_of
from elaswave.run.events import Kind

WHOLE_BYTES_MAX = 8 << 20  # a run with no more is read completely
ENDS_BYTES = 2 << 20  # read of the beginnings and the ends of all files together
CHANGES_BYTES_MAX = 24 << 20  # read around changes of members; the newest come first
CHANGE_BYTES_MAX = 1 << 20  # of one file, for one change
SEARCH_BYTES_MAX = 64 << 20  # searched for the newest checkpoint, and again for the newest plan
BLOCK_BYTES = 8 << 10
COMMITS_AFTER_CHANGE = 2
SAMPLES = 600  # places at which a step is read, for the curves

Event = dict[str, Any]


class _WorkerFile:
    """The events of a worker, as far as it had written them when the file was opened."""

    def __init__(self, path: Path) -> None:
        """Note the size of a worker's event file up to its last complete line; no event is loaded yet."""
        self._path = path
        self.worker_id = path.stem.split("-", 2)[-1]  # the file is named rank-<rank>-<worker_id>
        self.status = path.stat()
        self.size = self._last_line_end()
        self.events: dict[int, Event] = {}  # the events read so far, by the offsets of their lines
        self.bytes_loaded = 0  # bytes read around changes of members

    def _read(self, start: int, stop: int) -> bytes:
        """Read a range of the file's bytes; nothing if that fails.

        It keeps no descriptor, as a run may have more files than a process may open.
        """
        try:
            with self._path.open("rb", buffering=0) as file:
                return os.pread(file.fileno(), max(0, stop - start), start)
        except OSError:
            return b""

    def _last_line_end(self) -> int:
        """Return the offset after the file's last complete line, as the worker may be writing the next one."""
        lowest_offset = max(0, self.status.st_size - CHANGE_BYTES_MAX)
        for stop in range(self.status.st_size, lowest_offset, -BLOCK_BYTES):
            start = max(lowest_offset, stop - BLOCK_BYTES)
            if (line_end := self._read(start, stop).rfind(b"\n")) >= 0:
                return start + line_end + 1
        return lowest_offset

    def lines_from(self, offset: int, bytes_max: int) -> Iterator[tuple[int, bytes]]:
        """Yield the complete lines that begin at an offset or after it, each with its offset."""
        position = max(0, offset - 1)  # the byte before tells whether a line begins at the offset
        stop = min(self.size, position + bytes_max)
        is_at_line_start = offset <= 0
        partial_line = b""
        while block := self._read(position + len(partial_line), min(stop, position + len(partial_line) + BLOCK_BYTES)):
            *lines, partial_line = (partial_line + block).split(b"\n")
            for line in lines:
                if is_at_line_start:
                    yield position, line
                is_at_line_start = True
                position += len(line) + 1

    def events_from(self, offset: int, bytes_max: int) -> Iterator[tuple[int, Event]]:
        """Yield the events in at most `bytes_max` from an offset on, each after the offset of its line."""
        for position, line in self.lines_from(offset, bytes_max):
            yield from ((position, event) for event in parse_lines(line)[0])

    def load(self, offset: int, bytes_max: int) -> None:
        """Add the events of at most `bytes_max` from an offset on to `events`."""
        self.events.update(self.events_from(offset, bytes_max))

    def offset_at(self, t: float) -> int:
        """Return an offset a little before the first line that is not older than `t`, found by bisection."""
        low = 0
        high = self.size
        while high - low > BLOCK_BYTES:
            middle = (low + high) // 2
            first = next(self.events_from(middle, CHANGE_BYTES_MAX), None)
            low, high = (middle, high) if first is not None and time_of(first[1]) < t else (low, middle)
        return max(0, low - BLOCK_BYTES)

    def load_around_view_change(self, view: Event) -> None:
        """Add to `events` those around a change of members: from shortly before `view` to the first commits in it."""
        start = self.offset_at(time_of(view))
        epoch = as_integer(view.get("epoch")) or 0
        num_commits = 0
        position = start
        for position, event in self.events_from(start, CHANGE_BYTES_MAX):
            self.events[position] = event
            num_commits += event.get("kind") == Kind.STEP_COMMITTED and (as_integer(event.get("epoch")) or 0) >= epoch
            if num_commits == COMMITS_AFTER_CHANGE:
                break
        self.bytes_loaded += position - start

    def load_first_commit(self, offset: int) -> None:
        """Add to `events` the first completed step after a byte offset, as a sample for the curves."""
        for position, line in self.lines_from(offset, CHANGE_BYTES_MAX):
            if b'"step_committed"' in line or b'"script_step"' in line:
                self.load(position, len(line) + 2)  # with the newlines before and after it
                return

    def load_last(self, kind: Kind, bytes_max: int) -> None:
        """Add to `events` the last event of a kind, if it lies within about `bytes_max` of the file's end."""
        for stop in range(self.size, max(0, self.size - bytes_max), -CHANGE_BYTES_MAX):
            start = max(0, stop - CHANGE_BYTES_MAX - BLOCK_BYTES)
            data = self._read(start, stop)
            if (match := data.rfind(f'"kind":"{kind}"'.encode())) >= 0:
                line_start = start + data.rfind(b"\n", 0, match) + 1
                self.events.update(islice(self.events_from(line_start, CHANGE_BYTES_MAX), 1))
                return


def sample_events(follower: Follower) -> list[Event]:
    """Return the events that a display needs of a run so far, in order of time; of a long run only a sample.

    The sample has all events of nodes; and of workers the first and the last, those around changes of members, and some
    steps in between. The follower must be new, and goes on with later events.
    """
    files = _files_of_workers(follower)
    total_bytes = sum(file.size for file in files)
    if total_bytes <= WHOLE_BYTES_MAX:
        return follower.drain()
    events = _events_of_nodes(follower, files)
    for file in files:
        end_bytes = max(2 * BLOCK_BYTES, ENDS_BYTES * file.size // total_bytes)
        file.load(0, max(2 * BLOCK_BYTES, end_bytes // 8))
        file.load(file.size - end_bytes, end_bytes + 1)
        for offset in range(0, file.size, total_bytes // SAMPLES):
            file.load_first_commit(offset)
        for kind in (Kind.CHECKPOINT, Kind.REPLANNED):
            file.load_last(kind, SEARCH_BYTES_MAX * file.size // total_bytes)
    for view in reversed([event for event in events if event.get("kind") == Kind.VIEW]):
        if sum(file.bytes_loaded for file in files) > CHANGES_BYTES_MAX:
            break
        for file in files:
            # Only workers that were running at that time; a file's time may be rounded down to a second.
            if file.events and time_of(file.events[min(file.events)]) <= time_of(view) <= file.status.st_mtime + 1:
                file.load_around_view_change(view)
    return _merged(events, files)


def events_since(follower: Follower, t: float, worker_ids: Collection[str]) -> list[Event]:
    """Return all events of nodes, and those of some workers from a few steps before the time `t` on.

    As with `sample_events`, the follower goes on with later events.
    """
    files = _files_of_workers(follower)
    node_events = _events_of_nodes(follower, files)
    selected_files = [file for file in files if file.worker_id in worker_ids]
    for file in selected_files:
        file.load(file.offset_at(t) - 4 * BLOCK_BYTES, file.size + 1)
    return _merged(node_events, selected_files)


def _files_of_workers(follower: Follower) -> list[_WorkerFile]:
    """Return a reader for the event file of each worker that has a rank."""
    files = []
    for path in follower.files():
        if path.name.startswith("rank-"):
            with suppress(OSError):  # the follower tries again
                files.append(_WorkerFile(path))
    return files


def _events_of_nodes(follower: Follower, files: Sequence[_WorkerFile]) -> list[Event]:
    """Move the follower to the ends of the workers' files, and return the events of all other files."""
    for file in files:
        follower.skip(file.status, file.size)
    return follower.drain()


def _merged(events: Sequence[Event], files: Sequence[_WorkerFile]) -> list[Event]:
    """Return `events` together with those that were read from the workers' files, in order of time."""
    return sorted([*(event for file in files for _, event in sorted(file.events.items())), *events], key=time_of)
