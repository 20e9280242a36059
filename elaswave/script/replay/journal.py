"""The journal of a job: what the job has told the script, as numbered lines. Each worker has its own, compressed.

A line has the events of a whole step, or one event between two loops. A `Skip` stands for a range of lines that need no
replay. These lines stay, for a replay of all steps, but only a reader that needs them decompresses them.

Checkpoints have the journal, so a secret stands in it by its name. Excerpts list those secrets beside the lines, as a
new worker's host may lack them.
"""

import gzip
import json
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from elaswave.base import redaction

BLOCK_BYTES = 1 << 16  # of lines that are compressed together
SKIPPED_BYTES_MAX = 64 << 20  # in a larger journal, the oldest skipped lines are dropped
BYTES_MAX = 1 << 30  # and then the oldest of all lines
Excerpt = Mapping[str, Any]  # lines and skips, as they are sent and stored; see `Journal.excerpt`
_FIRST = attrgetter("first")
_ENCODER = json.JSONEncoder(separators=(",", ":"))
_named_secrets = dict[str, str]()  # those that lines or skips of this process name


class Block(NamedTuple):
    """The lines from `first` to before `stop`, as a gzip member; `data` is empty if they were dropped."""

    first: int
    stop: int
    data: bytes


class Skip(NamedTuple):
    """A range of lines, from `first` to before `stop`, that have changed only values; `data` is compressed JSON."""

    first: int
    stop: int
    data: bytes

    @classmethod
    def of(cls, first: int, stop: int, content: Any) -> Skip:
        return cls(first, stop, _compress([_encoded(_ENCODER.encode(content))]))

    @property
    def content(self) -> Any:
        return _decoded(gzip.decompress(self.data))


class MissingLines(Exception):
    """The lines to be read were dropped, as the journal had grown too large."""


class Journal:
    """One process's copy of the journal: compressed blocks of lines, and the skips that cover them.

    Attributes:
        position: number of the lines that this process has written or replayed, or has begun to.
        size: bytes that the journal takes, compressed.
    """

    def __init__(self) -> None:
        """Start an empty, compressed log of the job's steps, which new workers replay to catch up."""
        self.position = 0
        self.size = 0
        self._blocks: list[Block] = []
        self._tail: list[bytes] = []  # the lines after the last block
        self._tail_first = 0
        self._tail_bytes = 0
        self._skips: list[Skip] = []
        self._unpacked: tuple[int, list[bytes]] = -1, []  # the first line and all lines of the block that is being read
        self._next_cleanup = SKIPPED_BYTES_MAX

    def __len__(self) -> int:
        return self._tail_first + len(self._tail)

    # -- writing -------------------------------------------------------------------------------------------------

    def write(self, events: Sequence[Any]) -> None:
        """Add the line of what this process has just done."""
        self.append(events)
        self.position = len(self)

    def append(self, events: Sequence[Any]) -> None:
        """Add a line that is still to be read."""
        # One call for a line with many large results would hold the interpreter lock, and so stop the heartbeats.
        line = _encoded(f"[{','.join(map(_ENCODER.encode, events))}]")
        self._tail.append(line)
        self._tail_bytes += len(line)
        if self._tail_bytes >= BLOCK_BYTES:
            self._close_tail()

    def truncate(self, count: int) -> None:
        """Keep only the first `count` lines.

        No skip may cover the later lines, and their blocks must not have been dropped; both hold for recent lines.
        """
        while count < self._tail_first:
            block = self._blocks.pop()
            self.size -= len(block.data)
            self._tail = _lines_of(block)
            self._tail_first = block.first
        del self._tail[count - self._tail_first :]
        self._tail_bytes = sum(map(len, self._tail))
        self.position = count

    def _close_tail(self) -> None:
        """Compress the lines after the last block into a new block."""
        if self._tail:
            block = Block(self._tail_first, len(self), _compress(self._tail))
            self._tail = []
            self._tail_bytes = 0
            self._append_block(block)

    def _append_block(self, block: Block) -> None:
        """Append a compressed block of lines to the replay log, and drop old blocks if the log has grown too large."""
        self._blocks.append(block)
        self._tail_first = block.stop
        self.size += len(block.data)
        if self.size > self._next_cleanup:
            self._drop_old_blocks()

    def _drop_old_blocks(self) -> None:
        """Drop the data of the oldest blocks while the journal is too large, first of those that a skip covers.

        Lines that this process has not read yet are never dropped.
        """
        for needs_skip, size_max in ((True, SKIPPED_BYTES_MAX), (False, BYTES_MAX)):
            for index, block in enumerate(self._blocks):
                if self.size <= size_max or block.stop > self.position:
                    break
                skip = self.skip_at(block.first)
                if block.data and (not needs_skip or (skip is not None and skip.stop >= block.stop)):
                    self.size -= len(block.data)
                    self._blocks[index] = block._replace(data=b"")
        self._next_cleanup = max(self.size, SKIPPED_BYTES_MAX) + SKIPPED_BYTES_MAX // 4

    def add_skip(self, skip: Skip) -> None:
        """Record a range of lines that a replay may skip; it replaces the recorded ranges that lie within it."""
        while self._skips and self._skips[-1].first >= skip.first:
            self.size -= len(self._skips.pop().data)
        if self._skips and self._skips[-1].stop > skip.first:  # another worker has merged its skips otherwise
            skip = skip._replace(first=self._skips[-1].stop)
        self._skips.append(skip)
        self.size += len(skip.data)

    # -- reading -------------------------------------------------------------------------------------------------

    @property
    def has_unread(self) -> bool:
        return self.position < len(self)

    @property
    def has_skips(self) -> bool:
        return bool(self._skips)

    def skip_at(self, number: int) -> Skip | None:
        """Return the skip that covers a line, or None."""
        index = bisect_right(self._skips, number, key=_FIRST) - 1
        return self._skips[index] if index >= 0 and number < self._skips[index].stop else None

    def read(self) -> list[Any]:
        """Return the events of the next line, and advance past it. Raises MissingLines."""
        number = self.position
        if number >= self._tail_first:
            line = self._tail[number - self._tail_first]
        else:
            block = self._blocks[bisect_right(self._blocks, number, key=_FIRST) - 1]
            if self._unpacked[0] != block.first:
                self._unpacked = block.first, _lines_of(block)
            line = self._unpacked[1][number - block.first]
        self.position += 1
        if not self.has_unread:
            self._unpacked = -1, []
        return _decoded(line)

    # -- from one process to another -----------------------------------------------------------------------------

    def excerpt(self, first: int, stop: int, last_skip: Skip | None = None) -> Excerpt:
        """Return the lines of a range and their skips, numbered from 0, to be sent or stored.

        `last_skip` is a further skip, which replaces others as in `add_skip`. In the result, `lines` is a gzip file.
        `blocks` and `skips` give each one's range, and its bytes in `lines` and `skipped`.
        """
        blocks = [*self._blocks_in(first, stop)]
        skips = [skip for skip in self._skips if last_skip is None or skip.first < last_skip.first]
        skips = [skip for skip in (*skips, last_skip) if skip is not None and first < skip.stop <= stop]
        return {
            "count": stop - first,
            "lines": _as_tensor(blocks),
            "blocks": [(block.first - first, block.stop - first, len(block.data)) for block in blocks],
            "skipped": _as_tensor(skips),
            "skips": [(skip.first - first, skip.stop - first, len(skip.data)) for skip in skips],
        } | ({"secrets": dict(_named_secrets)} if _named_secrets else {})

    def _blocks_in(self, first: int, stop: int) -> Iterator[Block]:
        """Yield compressed blocks with exactly the lines from `first` to before `stop`, including the newest lines."""
        start = max(0, bisect_right(self._blocks, first, key=_FIRST) - 1)
        for block in self._blocks[start:]:
            if max(first, block.first) < min(stop, block.stop):
                yield _cut(block, first, stop)
        tail_first = max(first, self._tail_first)
        if tail_first < stop:
            lines = self._tail[tail_first - self._tail_first : stop - self._tail_first]
            yield Block(tail_first, stop, _compress(lines))

    def extend(self, first: int, excerpt: Excerpt) -> None:
        """Append the lines and skippable ranges that this journal lacks, from an excerpt starting at line `first`."""
        assert first <= len(self)
        _named_secrets.update(excerpt.get("secrets", {}))
        redaction.learn(_named_secrets)
        if first + excerpt["count"] <= len(self):
            return
        num_known = len(self)
        for start, stop, data in _parts_of(excerpt["lines"], excerpt["blocks"]):
            if first + stop > len(self):
                self._close_tail()
                self._append_block(_cut(Block(first + start, first + stop, data), len(self), first + stop))
        for start, stop, data in _parts_of(excerpt["skipped"], excerpt["skips"]):
            if first + stop > num_known:
                self.add_skip(Skip(first + start, first + stop, data))


def without_skips(excerpt: Excerpt) -> Excerpt:
    """Return an excerpt of the journal without its skips, so that a replay of it runs every step."""
    return {**excerpt, "skipped": _as_tensor([]), "skips": []}


def _encoded(text: str) -> bytes:
    """Return the bytes of a line or skip from its JSON, with names in place of secrets."""
    secrets = redaction.known()
    if (hidden := secrets.hidden(text)) != text:
        names = {name for name, _ in redaction.MARK.findall(hidden)}
        _named_secrets.update((name, value) for name, value in secrets.values.items() if name in names)
    return hidden.encode()


def _decoded(data: bytes) -> Any:
    return json.loads(redaction.known().revealed(data.decode(), is_json=True, may_lack=True))


def _compress(lines: Sequence[bytes]) -> bytes:
    return gzip.compress(b"".join(line + b"\n" for line in lines), compresslevel=1, mtime=0)


def _lines_of(block: Block) -> list[bytes]:
    if not block.data:
        raise MissingLines
    return gzip.decompress(block.data).splitlines()


def _cut(block: Block, first: int, stop: int) -> Block:
    """Return the part of a block that lies in a range of lines."""
    first = max(first, block.first)
    stop = min(stop, block.stop)
    if (first, stop) == (block.first, block.stop) or not block.data:
        return Block(first, stop, block.data)
    return Block(first, stop, _compress(_lines_of(block)[first - block.first : stop - block.first]))


def _as_tensor(parts: Sequence[Block | Skip]) -> torch.Tensor:
    data = bytearray().join(part.data for part in parts)
    return torch.frombuffer(data, dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)


def _parts_of(joined: torch.Tensor, index: Sequence[Sequence[int]]) -> Iterator[tuple[int, int, bytes]]:
    """Yield the first line, the stop and the data of each block or skip that `_as_tensor` has joined."""
    data = joined.numpy()
    offset = 0
    for first, stop, num_bytes in index:
        yield first, stop, data[offset : offset + num_bytes].tobytes()
        offset += num_bytes
