"""The values of one rank as records by path, and the messages that carry them to another process."""

import ctypes
import hashlib
import json
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from json.encoder import encode_basestring_ascii
from typing import Any, NamedTuple

import torch

from elaswave.base import redaction
from elaswave.base.device_copies import PendingRead
from elaswave.errors import ConfigError, ProtocolError
from elaswave.state import states

VALUE_BYTES_MAX = 256 << 10  # of one tensor, array or text
CAPTURE_BYTES_MAX = 1 << 20  # of what is new in one capture
TOTAL_BYTES_MAX = 32 << 20  # of all values of a rank
MESSAGE_BYTES_MAX = 4 * TOTAL_BYTES_MAX  # with quotes and indices
RECORD_BYTES = 64  # what a record counts beside its texts and data
LEFT_OUT_MAX = 1_000
PATH_BYTES_MAX = 1_000  # by which a path is longer than its address at most
PAGE = 256  # entries with one digest
UNKNOWN = '["unknown"]'  # the text of a value that can't be restored
CONTENTS = "*"  # in place of an attribute's name: all that an object holds, if that has changed and isn't copied
FILE_HEAD = '["file"'  # begins the head of an array whose bytes are in a file; its name and the array's head follow
PART = ""  # in place of an entry's text: it is an object, with a record of its own if it has changed

_ENCODER = json.JSONEncoder(separators=(",", ":"), check_circular=False)


def text_of(value: Any) -> str:
    """Return an immutable value as JSON without a line break; `UNKNOWN` if it can't be restored."""
    kind = type(value)
    if kind is float and value - value == 0:  # a quick test that it is finite
        return repr(value)
    if kind is str:
        return encode_basestring_ascii(value)
    if kind is int:  # Python refuses to write very many decimal digits
        return repr(value) if value.bit_length() < 4096 else json.dumps(["int", hex(value)])
    if isinstance(value, Enum) and value.name not in type(value).__members__:  # a combination of flags
        return UNKNOWN
    try:
        return json.dumps(value if value is None or kind in states.SIMPLE else states.pack(value, []))
    except ConfigError, ValueError:  # such as a slice of tensors
        return UNKNOWN


def texts_of(values: Sequence[Any]) -> list[str]:
    """Return `text_of` each value, with a faster way for many floats."""
    if len(values) > 8 and {*map(type, values)} == {float}:
        return json.dumps(values)[1:-1].split(", ")
    return [*map(text_of, values)]


def value_of(text: str) -> Any:
    """Return the value that `text_of` has encoded. Raises ValueError for `UNKNOWN`."""
    value = json.loads(text)
    if type(value) is not list:
        return value
    if value[0] == "unknown":
        raise ValueError("a value that has no text")
    return int(value[1], 16) if value[0] == "int" else states.unpack(value, [])


def address_of_data(tensor: torch.Tensor) -> int:
    """Return the address of a tensor's elements; 0 if its memory isn't these elements, one after another."""
    return tensor.data_ptr() if tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()) else 0


def data_of(tensor: torch.Tensor) -> bytes:
    """Return the bytes of a tensor on the host.

    It avoids `numpy()`, whose result would be noted for replays, like the numbers that the script reads.
    """
    if not address_of_data(tensor):
        tensor = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach())
    return ctypes.string_at(tensor.data_ptr(), tensor.nbytes)


@dataclass(slots=True, weakref_slot=True, eq=False)
class Staged:
    """The bytes of a tensor on a device, which a read brings to the host.

    Attributes:
        earlier: the expected bytes, if the tensor is read only in case it has changed.
        is_optional: `earlier` is the tensor's value at the baseline, which needs no record.
    """

    size: int
    earlier: Staged | None = None
    is_optional: bool = False
    is_wanted: bool = True
    data: bytes | None = None

    @property
    def is_different(self) -> bool:
        """Whether the bytes have arrived, and differ from the `earlier` ones."""
        expected = self.earlier and self.earlier.data
        return self.data is not None and expected is not None and self.data != expected


class DeviceCopy:
    """Copies of tensors in one block of a device's memory."""

    def __init__(self, block: torch.Tensor, parts: Sequence[Staged]) -> None:
        self.block: torch.Tensor | None = block
        self._parts = [(weakref.ref(part), part.size) for part in parts]

    @property
    def is_awaited(self) -> bool:
        """Whether the block has not been received yet, and one of its `Staged` parts is still alive."""
        return self.block is not None and any(reference() is not None for reference, _ in self._parts)

    def receive(self, block: torch.Tensor) -> None:
        """Give each `Staged` part its bytes from the host's copy of the block, and free the block on the device."""
        data = data_of(block)
        start = 0
        for reference, size in self._parts:
            if (part := reference()) is not None:
                part.data = data[start : start + size]
            start += size
        self.block = None


class Change(NamedTuple):
    """The new value of a path, as a scan has found it.

    Attributes:
        address: as JSON, the root and the steps from there: names of attributes, and lists with the text of a key.
        is_lasting: the object was there at the baseline, or has changed in place. So it is restored in place.
        head: as JSON, the kind of value and all of it that is neither an entry nor the bytes of an array.
        length: the number of entries, if the value is a container.
        entries: texts of the entries that have changed, by position. A dict's entry has a line for the key.
    """

    address: str
    is_lasting: bool
    head: str
    length: int = 0
    entries: Mapping[int, str] = frozendict()
    data: bytes | Staged = b""

    @property
    def size(self) -> int:
        """The approximate bytes of the change, which count towards the limits of a capture and of a rank's values."""
        data_bytes = self.data.size if isinstance(self.data, Staged) else len(self.data)
        entries_bytes = sum(map(len, self.entries.values())) + len(self.entries) if self.entries else 0
        # The address counts twice, as the path is about as long.
        return 2 * len(self.address) + len(self.head) + data_bytes + entries_bytes + RECORD_BYTES

    @property
    def is_probe(self) -> bool:
        """Whether the change has a tensor on a device that is read only in case it has changed."""
        return isinstance(self.data, Staged) and self.data.earlier is not None


def message_of(changes: Mapping[str, Change | None], left_out: Collection[str]) -> bytes:
    """Serialize the changes of a rank's variables, and the paths of those too large to send, for another worker.

    `RankValues.apply` reads the message.
    """
    rows: list[Any] = []
    blocks: list[Any] = []
    dropped: list[str] = []
    for path, change in changes.items():
        if change is None:
            dropped.append(path)
            continue
        address, is_lasting, head, length, entries, data = change
        assert type(data) is bytes
        positions = None if len(entries) == length else [*entries]
        texts = [*entries.values()] if positions else [*map(entries.__getitem__, range(len(entries)))]
        rows.append((path, address, is_lasting, head, length, positions, texts, len(data)))
        blocks.append(data)
    return _framed([False, dropped, [*left_out], rows], blocks)  # False: only changes, not all values


def _framed(skeleton: Any, blocks: Iterable[bytes]) -> bytes:
    """Return a message: the length of the skeleton's JSON in 4 bytes, that JSON, and the blocks of data."""
    text = _ENCODER.encode(skeleton).encode()
    return b"".join([len(text).to_bytes(4), text, *blocks])


@dataclass(eq=False)
class Capture:
    """What has changed since the last commit; later changes by the script don't alter it."""

    changes: Mapping[str, Change | None]  # None: the path has no value any more
    left_out: Collection[str]
    copies: Sequence[DeviceCopy]
    commits: int  # how many there were before it
    number: int  # how many captures there were before it

    @property
    def paths(self) -> Collection[str]:
        """The paths that have new values.

        Until the reads are finished, they include those of tensors on a device that only may have changed.
        """
        return [path for path, change in self.changes.items() if change is not None and not _is_unchanged(change)]

    def pending_reads(self) -> list[PendingRead]:
        """Return the blocks on devices that must reach the host before `encode`, each with its receiving function."""
        return [(copy.block, copy.receive) for copy in self.copies if copy.block is not None]

    def encode(self) -> bytes:
        """Return the capture as a message for `RankValues.apply`. The pending reads must be finished."""
        return message_of(self.on_host(), self.left_out)

    def on_host(self) -> Mapping[str, Change | None]:
        """Return the changes with the bytes that the finished reads have brought from the device."""
        return {path: _on_host(change) for path, change in self.changes.items()}


def _on_host(change: Change | None) -> Change | None:
    """Return a change with the bytes that were read from the device in place of their placeholder.

    Return None if the tensor has turned out to be as at the first scan.
    """
    if change is None or type(change.data) is not Staged:
        return change
    assert change.data.data is not None, "the reads of a capture are finished before it is encoded"
    return None if _is_unchanged(change) else change._replace(data=change.data.data)


def _is_unchanged(change: Change | None) -> bool:
    """Return whether a change has a tensor on a device that has turned out to be as at the baseline."""
    staged = change and change.data
    return isinstance(staged, Staged) and staged.is_optional and staged.data is not None and not staged.is_different


_hash = partial(hashlib.blake2b, digest_size=8)


@dataclass(slots=True)
class Record:
    """The sum of all changes of a path. The digests of its entries are computed when needed, and only once."""

    address: str = ""
    is_lasting: bool = False
    head: str = ""
    data: bytes = b""
    entries: list[str] = field(default_factory=list)
    entries_bytes: int = 0
    size: int = 0
    _page_digests: dict[int, int] = field(default_factory=dict)
    _pages_digest: int = 0  # their sum
    _changed_pages: set[int] = field(default_factory=set)

    @property
    def is_alias(self) -> bool:
        return self.head.startswith('["alias"')

    @property
    def is_passing(self) -> bool:
        """Whether the value is an object that was made anew, as a batch or a loss is, and no number or running sum."""
        return not (self.is_lasting or self.head.startswith('["value"'))

    def has_value_of(self, other: Record) -> bool:
        if self.head != other.head or self.data != other.data or len(self.entries) != len(other.entries):
            return False
        return not self.entries or self.digest_of_entries() == other.digest_of_entries()

    def digest(self) -> int:
        return _digest_of(self.digest_of_entries(), [self.head, _hash(self.data).hexdigest()])

    def digest_of_entries(self) -> int:
        """Return a digest of the container's entries, hashing only the pages that have changed since the last call.

        The order of a set's members doesn't count.
        """
        if self.head.startswith('["set"'):
            return _digest_of(0, sorted(self.entries))
        while self._changed_pages:
            page = self._changed_pages.pop()
            entries = self.entries[page * PAGE : (page + 1) * PAGE]
            digest = _digest_of(page, entries) if entries else 0
            self._pages_digest += digest - self._page_digests.get(page, 0)
            self._page_digests[page] = digest
        return self._pages_digest

    def growth_by(self, change: Change) -> int:
        """Return by how many bytes this stored value of a variable would grow if `change` were applied."""
        old_entries = self.entries
        replaced = old_entries[change.length :] + [
            old_entries[position] for position in change.entries if position < len(old_entries)
        ]
        return change.size - (self.size - self.entries_bytes) - sum(map(len, replaced)) - len(replaced)

    def apply(self, change: Change) -> None:
        """Update this stored value of a script's variable by a change, whose tensor bytes must be on the host."""
        address, is_lasting, head, length, entries, data = change
        assert type(data) is bytes
        self.address, self.is_lasting, self.head, self.data = address, is_lasting, head, data
        if length or self.entries:
            self._set_entries(length, entries)
        self.size = 2 * len(address) + len(head) + len(data) + self.entries_bytes + RECORD_BYTES

    def _set_entries(self, length: int, entries: Mapping[int, str]) -> None:
        """Resize the entries to `length` and set the given positions, updating the size and the pages to hash again."""
        known = self.entries
        if length < len(known):
            self._changed_pages.update(range(length // PAGE, len(known) // PAGE + 1))
            self.entries_bytes -= sum(map(len, known[length:])) + len(known) - length
            del known[length:]
        self.entries_bytes += length - len(known)
        known += [""] * (length - len(known))
        for position, text in entries.items():
            self.entries_bytes += len(text) - len(known[position])
            known[position] = text
            self._changed_pages.add(position // PAGE)

    def as_change(self) -> Change:
        entries = dict(enumerate(self.entries))
        return Change(self.address, self.is_lasting, self.head, len(entries), entries, self.data)


def _digest_of(page: int, entries: list[str]) -> int:
    return int.from_bytes(_hash("\r".join([str(page), *entries]).encode()).digest())


NO_RECORD = Record()


class RankValues:
    """One rank's values at one moment, on the host, by path."""

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.left_out: Collection[str] = ()  # the paths of the values that have changed, but are too large
        self.size = 0

    @property
    def paths(self) -> Collection[str]:
        return self.records.keys()

    def apply(self, data: bytes) -> set[str]:
        """Update this copy of a rank's variables from a message, and return the paths that it sets or removes.

        The message is from `Capture.encode` or `RankValues.encode`. An invalid one raises ProtocolError, and changes
        nothing.
        """
        try:
            replaces_all, left_out, changes = _parse(data, self.records)
        except (ValueError, TypeError, RecursionError) as error:
            raise ProtocolError(f"a member sent variables that can't be read: {error}") from None
        if not replaces_all and self.size > 2 * TOTAL_BYTES_MAX:
            raise ProtocolError(f"a member sent variables of more than {self.size} bytes in all")
        if replaces_all:
            self.records = {}
            self.size = 0
        self.update(changes, left_out)
        return {*changes}

    def update(self, changes: Mapping[str, Change | None], left_out: Collection[str]) -> None:
        """Apply changes by path to this copy of a rank's variables, without validation; None removes a path."""
        records = self.records
        for path, change in changes.items():
            record = records.get(path)
            if record is not None:
                self.size -= record.size
            if change is None:
                records.pop(path, None)
                continue
            if record is None:
                record = records[path] = Record()
            record.apply(change)
            self.size += record.size
        self.left_out = left_out

    def encode(self) -> bytes:
        """Return a message with all values; applying it replaces all that a `RankValues` held."""
        records = self.records
        rows = [
            (path, record.address, record.is_lasting, record.head, len(record.entries), None, record.entries, size)
            for path, record in records.items()
            for size in [len(record.data)]
        ]
        return _framed([True, [], [*self.left_out], rows], (record.data for record in records.values()))

    def differing(self, other: RankValues, paths: Iterable[str] | None = None) -> set[str]:
        """Return the paths that have another value in `other`, or that only one of the two has."""
        paths = self.records.keys() | other.records.keys() if paths is None else paths
        records, other_records = self.records, other.records
        return {
            path for path in paths if not records.get(path, NO_RECORD).has_value_of(other_records.get(path, NO_RECORD))
        }


def values_of(*messages: bytes) -> RankValues:
    """Rebuild a rank's Python variables by applying its encoded updates in order."""
    values = RankValues()
    for message in messages:
        values.apply(message)
    return values


def _parse(data: bytes, records: Mapping[str, Record]) -> tuple[bool, list[str], dict[str, Change | None]]:
    """Decode and validate a message with a rank's variables; raise ValueError if it is malformed.

    Return whether it replaces all `records`, the paths of the values that were too large to send, and its changes by
    path.
    """
    start = 4 + int.from_bytes(data[:4])
    if not start <= len(data) <= MESSAGE_BYTES_MAX:
        raise ValueError("a wrong size")
    is_whole, dropped, left_out, rows = json.loads(data[4:start].decode())
    if not (type(is_whole) is bool and _are(str, dropped) and _are(str, left_out) and len(left_out) <= LEFT_OUT_MAX):
        raise ValueError("wrong paths")
    changes: dict[str, Change | None] = dict.fromkeys(dropped)
    for path, address, is_lasting, head, length, positions, texts, data_bytes in rows:
        if not (type(path) is type(address) is type(head) is str and type(is_lasting) is bool) or path in changes:
            raise ValueError("a wrong record")
        if not (type(length) is type(data_bytes) is int and length >= 0 and data_bytes >= 0):
            raise ValueError("wrong sizes")
        if len(path) > 8 * len(address) + PATH_BYTES_MAX:
            raise ValueError("a long path")
        entries: Mapping[int, str] = {}
        if texts or length:
            num_known = 0 if is_whole else len(records.get(path, NO_RECORD).entries)
            entries = _parse_entries(num_known, length, positions, texts)
        changes[path] = Change(address, is_lasting, head, length, entries, data[start : start + data_bytes])
        start += data_bytes
    if start != len(data):
        raise ValueError("wrong sizes")
    return is_whole, left_out, changes


def _parse_entries(num_known: int, length: int, positions: Any, texts: Any) -> dict[int, str]:
    """Return a container's entries by position. Raises ValueError if one is invalid, or a new one is missing."""
    if not (type(texts) is list and "".join(texts).isascii() and len(texts) <= length):
        raise ValueError("wrong entries")
    if positions and not (_are(int, positions) and min(positions) >= 0 and max(positions) < length):
        raise ValueError("no such entry")
    entries = dict(enumerate(texts) if positions is None else zip(positions, texts, strict=True))
    if not all(map(entries.__contains__, range(num_known, length))):
        raise ValueError("a container without all of its new entries")
    return entries


def _are(kind: type, values: Any) -> bool:
    return type(values) is list and (not values or {*map(type, values)} == {kind})


def without_secrets(message: torch.Tensor) -> torch.Tensor:
    """Return a message for a checkpoint, with the names of secrets in place of their values."""
    return _with_texts(message, redaction.known().hidden)


def with_secrets(message: torch.Tensor) -> torch.Tensor:
    """Return a checkpoint's message with this run's secrets; raise ConfigError if it lacks one."""
    return _with_texts(message, partial(redaction.known().revealed, is_json=True))


def _with_texts(message: torch.Tensor, function: Callable[[str], str]) -> torch.Tensor:
    """Apply a function to the texts of a message, and leave the bytes of its arrays as they are."""
    data = data_of(message)
    start = 4 + int.from_bytes(data[:4])
    text = data[4:start].decode()
    if function(text) == text:  # as usual; a walk through a long history would take much longer
        return message
    return as_tensor(_framed(states.map_texts(json.loads(text), function), [data[start:]]))


def as_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def as_bytes(tensor: torch.Tensor) -> bytes:
    return tensor.numpy().tobytes()
