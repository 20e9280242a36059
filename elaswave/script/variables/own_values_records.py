"""The values of one rank as records by path, and the messages that carry them to another process."""

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch

from elaswave.base.device import PendingRead
from elaswave.errors import ProtocolError
from elaswave.state import states

VALUE_BYTES_MAX = 256 << 10  # of one tensor, array or text
CAPTURE_BYTES_MAX = 1 << 20  # of what is new in one capture
TOTAL_BYTES_MAX = 32 << 20  # of all values of a rank
MESSAGE_BYTES_MAX = 4 * TOTAL_BYTES_MAX  # with quotes and indices
RECORD_BYTES = 64  # what a record counts beside its texts and data
LEFT_OUT_MAX = 1_000
PART = ""  # in place of an entry's text: it is an object, with a record of its own if it has changed


def text_of(value: Any) -> str:
    """Of a value that can't change; the text has no line break."""
    kind = type(value)
    if kind is float and value - value == 0:
        return repr(value)
    if kind is int and value.bit_length() > 4096:  # Python refuses to write that many decimal digits
        return json.dumps(["int", hex(value)])
    return json.dumps(value if value is None or kind in states.SIMPLE else states.pack(value, []))


def value_of(text: str) -> Any:
    value = json.loads(text)
    if type(value) is not list:
        return value
    return int(value[1], 16) if value[0] == "int" else states.unpack(value, [])


class Staged:
    """The bytes of a tensor on a device, which a read brings to the host."""

    __slots__ = ("data", "size", "unchanged_data")

    def __init__(self, size: int, unchanged_data: bytes | None = None) -> None:
        self.size = size
        self.data: bytes | None = None
        self.unchanged_data = unchanged_data  # with these bytes it has never changed, and is not sent


class DeviceCopy:
    """Copies of tensors in one block of a device's memory."""

    def __init__(self, block: torch.Tensor, parts: Sequence[Staged]) -> None:
        self.block: torch.Tensor | None = block
        self._parts = parts

    def receive(self, block: torch.Tensor) -> None:
        data = block.view(torch.uint8).numpy().tobytes()
        start = 0
        for part in self._parts:
            part.data = data[start : start + part.size]
            start += part.size
        self.block = None


class Change(NamedTuple):
    """What a path leads to now.

    Attributes:
        address: as JSON, the root and the steps from there: names of attributes, and lists with the text of a key.
        is_lasting: the object was there at the baseline, or has changed in place. So it is restored in place.
        head: as JSON, the kind of value and all of it that is neither an entry nor the bytes of an array.
        length: of a container.
        entries: texts of those that have changed, by position. That of a dict has a line for the key.
    """

    address: str
    is_lasting: bool
    head: str
    length: int = 0
    entries: Mapping[int, str] = {}
    data: bytes | Staged = b""


def _message(changes: Mapping[str, Change | None], left_out: Collection[str], *, is_whole: bool) -> bytes:
    rows = list[Any]()
    blocks = list[bytes]()
    for path, change in changes.items():
        if change is None:
            continue
        address, is_lasting, head, length, entries, data = change
        data = data.data if isinstance(data, Staged) else data
        assert data is not None, "the reads of a capture are finished before it is encoded"
        positions = None if len(entries) == length else [*entries]
        texts = [*entries.values()] if positions else [*map(entries.__getitem__, range(len(entries)))]
        rows.append((path, address, is_lasting, head, length, positions, texts, len(data)))
        blocks.append(data)
    dropped = [path for path, change in changes.items() if change is None]
    return _framed([is_whole, dropped, [*left_out][:LEFT_OUT_MAX], rows], blocks)


def _framed(skeleton: Any, blocks: Iterable[bytes]) -> bytes:
    text = json.dumps(skeleton, separators=(",", ":")).encode()
    return b"".join([len(text).to_bytes(4), text, *blocks])


class Capture:
    """What has changed since the last commit; later changes by the script don't alter it."""

    def __init__(
        self, number: int, changes: Mapping[str, Change | None], left_out: Collection[str], copies: Sequence[DeviceCopy]
    ) -> None:
        self.number = number
        self.changes = changes  # None: the path has no value any more
        self.left_out = left_out
        self._copies = copies

    @property
    def paths(self) -> Collection[str]:
        """Until the reads are finished, also those of tensors on a device that may have changed."""
        return [path for path, change in self.changes.items() if change is not None and not _is_unchanged(change)]

    @property
    def needs_device(self) -> bool:
        return any(copy.block is not None for copy in self._copies)

    def pending_reads(self) -> list[PendingRead]:
        return [(copy.block, copy.receive) for copy in self._copies if copy.block is not None]

    def encode(self) -> bytes:
        """After the reads are finished."""
        changes = {path: change for path, change in self.changes.items() if change is None or not _is_unchanged(change)}
        return _message(changes, self.left_out, is_whole=False)


def _is_unchanged(change: Change) -> bool:
    staged = change.data
    return isinstance(staged, Staged) and staged.data is not None and staged.data == staged.unchanged_data


_hash = partial(hashlib.blake2b, digest_size=8)


@dataclass(slots=True)
class Record:
    """The sum of all changes of a path."""

    address: str
    is_lasting: bool
    head: str
    entries: list[str]
    data: bytes
    entries_digest: int = 0  # a sum, so that one entry can be exchanged
    entries_bytes: int = 0
    head_digest: bytes = b""

    @property
    def digest(self) -> tuple[bytes, int]:
        return self.head_digest, self.entries_digest

    @property
    def size(self) -> int:
        return 2 * len(self.address) + len(self.head) + len(self.data) + self.entries_bytes + RECORD_BYTES

    def set_entries(self, length: int, entries: Iterable[tuple[int, str]]) -> None:
        """New positions come in rising order."""
        while len(self.entries) > length:
            self._count(len(self.entries) - 1, self.entries.pop(), -1)
        for position, text in entries:
            if position < len(self.entries):
                self._count(position, self.entries[position], -1)
                self.entries[position] = text
            else:
                self.entries.append(text)
            self._count(position, text, 1)

    def _count(self, position: int, text: str, sign: int) -> None:
        self.entries_bytes += sign * (len(text) + 1)
        self.entries_digest += sign * int.from_bytes(_hash(f"{position} {text}".encode()).digest())


class RankValues:
    """One rank's values at one moment, on the host, by path."""

    def __init__(self) -> None:
        self.records = dict[str, Record]()
        self._left_out: Collection[str] = ()
        self._size = 0

    @property
    def paths(self) -> Collection[str]:
        return self.records.keys()

    @property
    def left_out(self) -> Collection[str]:
        """Paths of what has changed, but is too large."""
        return self._left_out

    def apply(self, data: bytes) -> None:
        """Take what `Capture.encode` or `RankValues.encode` has returned; a refused message changes nothing."""
        try:
            is_whole, dropped, left_out, changes = self._parse(data)
        except (ValueError, TypeError, RecursionError) as error:
            raise ProtocolError(f"a member sent variables that can't be read: {error}") from None
        if is_whole:
            self.records = {}
            self._size = 0
        for path in dropped:
            if (record := self.records.pop(path, None)) is not None:
                self._size -= record.size
        for path, change in changes.items():
            self._set(path, change)
        self._left_out = left_out

    def _parse(self, data: bytes) -> tuple[bool, list[str], list[str], dict[str, Change]]:
        start = 4 + int.from_bytes(data[:4])
        if not start <= len(data) <= MESSAGE_BYTES_MAX:
            raise ValueError(f"a message of {len(data)} bytes")
        is_whole, dropped, left_out, rows = json.loads(data[4:start])
        _require(type(is_whole) is bool and _are(str, dropped) and _are(str, left_out), "wrong paths")
        _require(len(left_out) <= LEFT_OUT_MAX, "too many paths")
        records = {} if is_whole else self.records
        size = 0 if is_whole else self._size - sum(records[path].size for path in {*dropped} if path in records)
        changes = dict[str, Change]()
        for path, address, is_lasting, head, length, positions, texts, data_bytes in rows:
            _require(_are(str, [path, address, head]) and _are(str, texts), "wrong texts")
            _require(_are(int, [length, data_bytes]) and length >= 0 and data_bytes >= 0, "wrong sizes")
            _require(positions is None or _are(int, positions), "wrong positions")
            _require(len(path) <= 2 * len(address) + RECORD_BYTES and "".join(texts).isascii(), "wrong texts")
            entries = dict(enumerate(texts) if positions is None else sorted(zip(positions, texts, strict=True)))
            record = records.get(path)
            known = record.entries if record else []
            _require(not entries or (min(entries) >= 0 and max(entries) < length), "wrong positions")
            _require(all(map(entries.__contains__, range(len(known), length))), f"entries of {path} are missing")
            if record:
                replaced = [*known[length:], *(known[position] for position in entries if position < len(known))]
                size -= record.size - record.entries_bytes + sum(map(len, replaced)) + len(replaced)
            size += 2 * len(address) + len(head) + data_bytes + sum(map(len, texts)) + len(texts) + RECORD_BYTES
            block = data[start : start + data_bytes]
            changes[path] = Change(address, bool(is_lasting), head, length, entries, block)
            start += data_bytes
        _require(start == len(data) and len(changes) == len(rows) and changes.keys().isdisjoint(dropped), "wrong sizes")
        _require(size <= 2 * TOTAL_BYTES_MAX, f"{size} bytes in all")
        return is_whole, dropped, left_out, changes

    def _set(self, path: str, change: Change) -> None:
        assert isinstance(change.data, bytes)
        record = self.records.get(path)
        if record is None:
            record = self.records[path] = Record("", False, "", [], b"")
        else:
            self._size -= record.size
        record.address = change.address
        record.is_lasting = change.is_lasting
        record.head = change.head
        record.data = change.data
        record.head_digest = _hash(change.head.encode(errors="replace") + change.data).digest()
        record.set_entries(change.length, change.entries.items())
        self._size += record.size

    def encode(self) -> bytes:
        """Everything; applying it replaces all that a `RankValues` held."""
        rows = [
            (path, record.address, record.is_lasting, record.head, len(record.entries), None, record.entries, size)
            for path, record in self.records.items()
            for size in [len(record.data)]
        ]
        return _framed([True, [], [*self._left_out], rows], (record.data for record in self.records.values()))

    def differing(self, other: "RankValues", paths: Iterable[str] | None = None) -> set[str]:
        """The paths with another value there, or that only one of the two has."""
        paths = self.records.keys() | other.records.keys() if paths is None else paths
        return {path for path in paths if self._digest(path) != other._digest(path)}

    def _digest(self, path: str) -> tuple[bytes, int] | None:
        record = self.records.get(path)
        return None if record is None else record.digest


def _are(kind: type, values: Any) -> bool:
    return type(values) is list and {*map(type, values)} <= {kind}


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise ValueError(problem)
