"""Reads a long run for its report: ordinary steps are checked in bulk, and kept as a few numbers each.

A step is ordinary if it was committed in one view, with the same loss and digest by all, and with every micro-batch
once. All other steps, those around changes of members, and a sample keep their events, as in a short run.

A run is long from 32 MB of events on, unless it is compared with a `--reference`. A compacted step takes about 50
bytes, and the sample has a thousand steps.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic_core import from_json

from elaswave.run.event_files import CHUNK_BYTES, parse_lines
from elaswave.run.event_reading import as_integer, as_mapping, time_of
from elaswave.run.events import PHASES, Kind

AROUND_STEPS = 60  # steps on each side of an unusual one that keep their events
SAMPLES = 1000  # about so many pairs of further steps do
COMMIT_BYTES_MIN = 100  # of a line, which limits the number of steps in the files
STEP_BYTES = 450  # that a worker usually writes
DIGEST_BYTES = 16

_COMMIT = b'"kind":"step_committed"'
_BALLOT = b'"kind":"ballot"'  # this and the next two: a report has no use for them
_METRICS = b'"kind":"metrics"'
_COSTS = b'"kind":"costs"'
_TIMED_KINDS = (
    Kind.VIEW,
    Kind.DEATH,
    Kind.FAULT,
    Kind.JOINED,
    Kind.LEFT,
    Kind.RECOVERY,
    Kind.SLOW,
    Kind.WRONG,
    Kind.WENT_BACK,
)
_ROW = np.dtype(
    [
        ("t", "f8"),
        ("loss", "f8"),
        ("digest", f"S{DIGEST_BYTES}"),
        ("batches", "u8"),  # sum of the hashes of its micro-batches
        ("epoch", "i4"),
        ("size", "i4"),  # number of micro-batches that it must have
        ("rechecked", "i4"),
        ("collectives", "u1"),
        ("is_committed", "?"),
        ("is_unusual", "?"),
    ]
)

Event = dict[str, Any]


class CannotCompact(Exception):
    """The event files can't be compacted, and have to be read event by event."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactedSteps:
    """The ordinary steps that have not kept their events."""

    first_step: int  # that the arrays begin with
    is_compacted: NDArray[np.bool_]
    losses: NDArray[np.float64]
    digests: NDArray[np.bytes_]
    count: int
    micro_batches: int
    rechecked: int
    collectives: Counter[str]
    energy_j: float
    energy_nominal_j: float

    def has(self, step: int) -> bool:
        """Return whether this step is one of the ordinary ones that were reduced to a few numbers."""
        index = step - self.first_step
        return 0 <= index < len(self.is_compacted) and bool(self.is_compacted[index])

    def parts(self, length: int) -> Iterator[list[tuple[int, float | None, str | None]]]:
        """Yield lists with the number, loss and digest of each compacted step, for `length` steps at a time."""
        for start in range(0, len(self.is_compacted), length):
            index = start + np.flatnonzero(self.is_compacted[start : start + length])
            losses = [loss if math.isfinite(loss) else None for loss in self.losses[index].tolist()]
            digests = [digest.decode() or None for digest in self.digests[index].tolist()]
            yield [*zip((index + self.first_step).tolist(), losses, digests, strict=True)]


class _Chunk(NamedTuple):
    path: Path
    offset: int
    length: int
    first_step: int
    last_step: int


def compact(paths: Sequence[Path], micro_batches: int) -> tuple[list[Event], CompactedSteps]:
    """Read a long run's event files for its report, and reduce each ordinary step to a few numbers to save memory.

    Returns the events to keep, in order of time, and the compacted steps. `micro_batches` is the number in a usual
    step. Raises CannotCompact.
    """
    try:
        reader = _Reader(paths, micro_batches)
        for path in paths:
            for offset, data in _chunks_of(path):
                reader.add_chunk(path, offset, data)
        return reader.finish()
    except (KeyError, TypeError, ValueError, IndexError, OverflowError, OSError) as error:
        raise CannotCompact from error


def _chunks_of(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield a file in chunks of complete lines, each with its offset."""
    with path.open("rb") as file:
        while data := file.read(CHUNK_BYTES):
            if end := data.rfind(b"\n") + 1:
                # an incomplete last line is read again with the next chunk
                offset = file.seek(end - len(data), 1) - end
                yield offset, data[:end]


def _parse(lines: Sequence[bytes]) -> list[Event]:
    """Parse lines of JSON in one call, or one by one if a line is truncated."""
    try:
        return from_json(b"[" + b",".join(lines) + b"]")
    except ValueError:  # a torn line
        return parse_lines(b"\n".join(lines))[0]


@lru_cache(maxsize=4096)
def _hash_of(micro_batches: tuple[int, ...]) -> int:
    """Return the sum of the hashes of some micro-batch numbers.

    Totals of such sums are equal only for the same micro-batches, however these are shared out.
    """
    hashes = (int.from_bytes(blake2b(repr(number).encode(), digest_size=8).digest()) for number in micro_batches)
    return sum(hashes) % 2**64


def _first_step(path: Path) -> int | None:
    """Return the number of the first step that an event file has a commit of, or None if it has none."""
    for _, data in _chunks_of(path):
        # more than one line, in case the first is torn
        if commits := _parse([line for line in data.split(b"\n") if _COMMIT in line][:3]):
            return int(commits[0]["step"])
    return None


class _Reader:
    """Collects the commits of all files in one row for each step, and finds the steps that keep their events."""

    def __init__(self, paths: Sequence[Path], micro_batches: int) -> None:
        """Allocate a row for each step that the files could hold; `micro_batches` is the number in a usual step."""
        sizes = [path.stat().st_size for path in paths]
        self._micro_batches = micro_batches
        self._first_steps = [step for step in map(_first_step, paths) if step is not None]  # of each worker
        self._first_step = min(self._first_steps)
        self._rows = np.zeros(sum(sizes) // COMMIT_BYTES_MIN, _ROW)  # pages that stay empty take no memory
        self._num_rows = 0
        # Sample about `SAMPLES` places, at multiples of 100: workers record the spans of every hundredth step.
        self._stride = 100 * (1 + max(sizes) // (STEP_BYTES * SAMPLES * 100))
        self._events: list[Event] = []
        self._chunks: list[_Chunk] = []
        self._collectives = {"": 0}  # a small code for each name of a collective backend
        self._energy_j = 0.0  # both energies are summed over all commits
        self._energy_nominal_j = 0.0

    def _is_sampled(self, step: Any) -> Any:
        """Return whether a step, or each of an array of steps, is in the regular sample that keeps its events."""
        return step % self._stride < 2  # two in a row, as a step's time is measured from the one before

    def add_chunk(self, path: Path, offset: int, data: bytes) -> None:
        """Enter the commits in some lines of an event file into the table of steps, and keep the other events.

        Commits and spans are kept as events only for sampled steps. The chunk's offset is noted, so that it can be
        read again.
        """
        lines = data.split(b"\n")
        commits = _parse([line for line in lines if _COMMIT in line])
        others = [line for line in lines if _BALLOT not in line and _COMMIT not in line]
        others = [line for line in others if _METRICS not in line and _COSTS not in line]
        steps = list[int]()
        for event in parse_lines(b"\n".join(others))[0]:
            step = _step_of_detail(event)
            steps += [] if step is None else [step]
            if step is None or self._is_sampled(step):
                self._events.append(event)
        if commits:
            committed = np.array([commit["step"] for commit in commits], np.int64)
            self._add_commits(commits, committed - self._first_step)
            self._events += [commits[index] for index in np.flatnonzero(self._is_sampled(committed))]
            steps += [int(committed.min()), int(committed.max())]
        if steps:
            self._chunks.append(_Chunk(path, offset, len(data), min(steps), max(steps)))
        if b'"energy_j"' in data:
            self._energy_j += sum(commit.get("energy_j") or 0.0 for commit in commits)
            self._energy_nominal_j += sum(commit.get("energy_nominal_j") or 0.0 for commit in commits)

    def _add_commits(self, commits: Sequence[Event], index: NDArray[np.int64]) -> None:
        """Enter commits in the rows at `index`, and mark a step as unusual if its commits disagree."""
        digests = np.array([commit.get("digest") or "" for commit in commits], "S")
        if index.min() < 0 or digests.itemsize > DIGEST_BYTES:
            raise CannotCompact
        codes = self._collectives
        columns = {
            "loss": np.array([commit.get("loss") for commit in commits], np.float64),
            "digest": digests,
            "epoch": np.array([commit["epoch"] for commit in commits], np.int32),
            "size": np.array([commit.get("of", self._micro_batches) for commit in commits], np.int32),
        }
        rows = self._rows
        is_new = ~rows["is_committed"][index]
        for name, values in columns.items():
            rows[name][index[is_new]] = values[is_new]
            stored = rows[name][index]
            # Losses are compared by their bits, so that NaN equals NaN.
            differs = stored.view(np.int64) != values.view(np.int64) if name == "loss" else stored != values
            rows["is_unusual"][index[differs]] = True
        rows["is_committed"][index] = True
        rows["t"][index] = np.maximum(rows["t"][index], [commit["t"] for commit in commits])
        rows["rechecked"][index] = [commit.get("rechecked", 0) for commit in commits]
        rows["collectives"][index] = [codes.setdefault(commit.get("collectives", ""), len(codes)) for commit in commits]
        hashes = np.array([_hash_of(tuple(commit["micro_batches"])) for commit in commits], np.uint64)
        np.add.at(rows["batches"], index, hashes)
        self._num_rows = max(self._num_rows, int(index.max()) + 1)

    def finish(self) -> tuple[list[Event], CompactedSteps]:
        """Read the unusual steps again in full, and return all kept events and the summary of the other steps."""
        rows = self._rows[: self._num_rows]
        is_sampled = self._is_sampled(np.arange(self._first_step, self._first_step + len(rows)))
        is_kept = self._steps_to_keep(rows)
        self._read_again(is_kept & ~is_sampled)
        is_compacted = rows["is_committed"] & ~is_kept & ~is_sampled
        commits = [event for event in self._events if event.get("kind") == Kind.STEP_COMMITTED]
        counts = np.bincount(rows["collectives"][is_compacted], minlength=len(self._collectives))
        compacted = CompactedSteps(
            first_step=self._first_step,
            is_compacted=is_compacted,
            losses=rows["loss"],
            digests=rows["digest"],
            count=int(is_compacted.sum()),
            micro_batches=int(rows["size"][is_compacted].sum()),
            rechecked=int(rows["rechecked"][is_compacted].sum()),
            collectives=+Counter({name: int(counts[code]) for name, code in self._collectives.items() if name}),
            energy_j=self._energy_j - sum(commit.get("energy_j") or 0.0 for commit in commits),
            energy_nominal_j=self._energy_nominal_j - sum(commit.get("energy_nominal_j") or 0.0 for commit in commits),
        )
        return sorted(self._events, key=time_of), compacted

    def _steps_to_keep(self, rows: NDArray[Any]) -> NDArray[np.bool_]:
        """Return a mask of the steps that keep their events besides the sample: unusual ones, and those around them."""
        is_unusual = rows["is_unusual"] | (rows["is_committed"] & (rows["size"] == 0))  # a skipped step has size 0
        for size in np.unique(rows["size"][rows["is_committed"]]):
            if size > 1 << 20:  # no step has so many micro-batches, so the file is damaged
                raise CannotCompact
            # A step is unusual unless it has each micro-batch exactly once.
            is_unusual |= (rows["size"] == size) & (rows["batches"] != np.uint64(_hash_of(tuple(range(size)))))
        faults = [as_mapping(event.get("more")) for event in self._events if event.get("kind") == Kind.FAULT]
        fault_ends = [fault["until"] for fault in faults if "until" in fault]  # no event tells of these
        indexes = np.array([*self._first_steps, *fault_ends]) - self._first_step
        is_unusual[[*indexes.clip(0, len(rows) - 1), -1]] = True
        is_unusual[1:] |= rows["epoch"][1:] != rows["epoch"][:-1]
        latest_t = np.maximum.accumulate(rows["t"])
        for event in self._events:
            if event.get("kind") in _TIMED_KINDS:
                is_unusual[min(len(rows) - 1, np.searchsorted(latest_t, time_of(event)))] = True
            if event.get("kind") == Kind.WENT_BACK:  # these don't count, also if they were never repeated
                is_unusual[max(0, event["to"] - self._first_step) : event["step"] - self._first_step + 1] = True
        is_kept = np.zeros(len(rows), np.bool_)
        for index in np.flatnonzero(is_unusual):
            is_kept[max(0, index - AROUND_STEPS) : index + AROUND_STEPS + 1] = True
        return is_kept

    def _read_again(self, is_kept: NDArray[np.bool_]) -> None:
        """Read the commits and spans of the wanted steps from the files again, and keep them as events."""

        def is_step_kept(step: int) -> bool:
            index = step - self._first_step
            return bool(is_kept[index]) if 0 <= index < len(is_kept) else not self._is_sampled(step)

        for chunk in self._chunks:
            start, stop = max(0, chunk.first_step - self._first_step), chunk.last_step - self._first_step + 1
            if stop > len(is_kept) or is_kept[start:stop].any():
                with chunk.path.open("rb") as file:
                    file.seek(chunk.offset)
                    lines = [line for line in file.read(chunk.length).split(b"\n") if _BALLOT not in line]
                details = ((_step_of_detail(event), event) for event in _parse([*filter(None, lines)]))
                self._events += [event for step, event in details if step is not None and is_step_kept(step)]


def _step_of_detail(event: Event) -> int | None:
    """Return the step of a commit, or of the span of a step's part; None for any other event."""
    kind = event.get("kind")
    is_detail = kind == Kind.STEP_COMMITTED or (kind == Kind.SPAN and str(event.get("name")) not in PHASES)
    return as_integer(event.get("step")) if is_detail else None
