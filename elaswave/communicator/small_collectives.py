"""Small collectives: notes between some members of a group, and values that are merged along its tree."""

import zlib
from collections.abc import Callable, Sequence

import numpy as np
import torch

from elaswave.communicator.channel import Channel
from elaswave.communicator.link import INLINE_BYTES_MAX, FrameKind, pack
from elaswave.communicator.spans import add, scatter, size_of
from elaswave.errors import ProtocolError

YES = bytes([True])
SIZE_BYTES = 4
HEAD_BYTES = INLINE_BYTES_MAX - SIZE_BYTES  # of a note, in its first frame
NOTE_BYTES_MAX = 256 << 20
DIRECT_MEMBERS_MAX = 2  # these send to each other, which takes one hop in place of two

Merge = Callable[[list[bytes], bool], bytes]
"""A function that merges the values of consecutive members or subtrees; it is also told whether these are the whole
group."""


def exchange_notes(
    group: Channel, tag: int, note: bytes, *, receivers: Sequence[int] = (), senders: Sequence[int] = ()
) -> list[bytes]:
    """Send a byte string (note) to the ranks `receivers`, and return those of the ranks `senders`.

    `tag` identifies this round of the collective, and is the same on all members.
    """
    communicator = group.communicator
    peers = [group.members[rank] for rank in receivers]
    communicator.await_links(peers)
    # The first frame has the note's length and its start; the rest of a long note follows as a plain message.
    head = len(note).to_bytes(SIZE_BYTES) + note[:HEAD_BYTES]
    frame = pack(FrameKind.NOTE, group=group.id, epoch=group.epoch, tag=tag, size=len(head)) + head
    for link in filter(None, map(communicator.links.get, peers)):
        link.send(frame)
    if len(note) <= HEAD_BYTES:
        return _receive_notes(group, tag, senders)
    tail = np.frombuffer(note, np.uint8)[HEAD_BYTES:]
    sending = [communicator.outbox.start(group.key(rank, tag), tail) for rank in receivers]
    notes = _receive_notes(group, tag, senders)
    group.wait(sending)
    return notes


def _receive_notes(group: Channel, tag: int, senders: Sequence[int]) -> list[bytes]:
    """Wait for the bytes that `senders` have sent in the round `tag` of a collective; return them in that order."""
    inbox = group.communicator.inbox
    keys = [group.key(rank, tag) for rank in senders]

    def missing() -> list[str]:
        return [key[0] for key in keys if key not in inbox.notes]  # a key begins with the sender's id

    group.communicator.wait(
        lambda: not missing(), what=lambda: f"group {group.name}, members {missing()}", needs=missing
    )
    notes = list[bytes]()
    for key in keys:
        note, num_missing = split_head(bytes(inbox.notes.pop(key)))
        if num_missing:
            tail = np.empty(num_missing, np.uint8)
            group.wait(inbox.post(key, tail))
            note += tail.tobytes()
        notes.append(note)
    return notes


def split_head(payload: bytes) -> tuple[bytes, int]:
    """Parse the first frame of a length-prefixed message; return its bytes, and how many more follow."""
    size = int.from_bytes(payload[:SIZE_BYTES])
    if size > NOTE_BYTES_MAX:
        raise ProtocolError(f"a member sent a note of {size} bytes; the bound is {NOTE_BYTES_MAX}")
    if len(payload) != SIZE_BYTES + min(size, HEAD_BYTES):
        raise ProtocolError(f"a member sent {len(payload)} bytes for a note of {size}")
    return payload[SIZE_BYTES:], max(0, size - HEAD_BYTES)


def reduce_bytes(group: Channel, value: bytes, merge: Merge) -> bytes:
    """Merge the members' values on their way up the tree, and return the result on all members.

    `merge` gets some values in order of rank, and whether they cover the whole group.
    """
    tag = group.next_tag()
    if group.size <= DIRECT_MEMBERS_MAX:
        values = exchange_notes(group, tag, value, receivers=group.peer_ranks, senders=group.peer_ranks)
        values.insert(group.rank, value)
        return merge(values, True)
    parent = group.position.parent
    children = group.position.children
    if children:
        value = merge([value, *_receive_notes(group, tag, children)], parent is None)
    if parent is not None:
        (value,) = exchange_notes(group, tag, value, receivers=[parent], senders=[parent])
    if children:
        exchange_notes(group, tag, value, receivers=children)
    return value


def checked(group: Channel, value: bytes, size: int) -> bytes:
    """Return a received value; raise ProtocolError unless it has `size` bytes."""
    if len(value) != size:
        raise ProtocolError(f"a member did not send the {size} bytes that group {group.name} expects")
    return value


def agree(group: Channel, vote: bool) -> bool:
    """Return whether all members vote true. Collective."""

    def count(votes: list[bytes], _: bool) -> bytes:
        return bytes([{checked(group, vote, len(YES)) for vote in votes} == {YES}])

    return checked(group, reduce_bytes(group, bytes([vote]), count), len(YES)) == YES


def all_reduce_in_order(group: Channel, source: np.ndarray, out: np.ndarray, dtype: torch.dtype) -> None:
    """Sum `source` over all members into `out`, along the tree and in order of rank.

    The values are added only once all are together, as a sum of floats depends on its order.
    """

    def merge(values: list[bytes], is_whole: bool) -> bytes:
        if not is_whole:
            return b"".join(values)
        addends = np.frombuffer(checked(group, b"".join(values), group.size * len(out)), np.uint8)
        add([*addends.reshape(group.size, len(out))], out, dtype)
        return out.tobytes()

    out.data[:] = checked(group, reduce_bytes(group, source.tobytes(), merge), len(out))


def all_reduce_integers(group: Channel, source: np.ndarray, out: np.ndarray, dtype: torch.dtype) -> None:
    """Sum integers over all members into `out`, with every subtree adding its own.

    They travel compressed, as most are zeros: in a step's vote, each member fills only its own few slots.
    """

    def unpacked(value: bytes) -> np.ndarray:
        try:
            return np.frombuffer(
                checked(group, zlib.decompressobj().decompress(value, len(out) + 1), len(out)), np.uint8
            )
        except zlib.error:
            raise ProtocolError(f"a member did not send the integers that group {group.name} expects") from None

    def merge(values: list[bytes], _: bool) -> bytes:
        add([*map(unpacked, values)], out, dtype)
        return zlib.compress(out.data, zlib.Z_BEST_SPEED)

    out[:] = unpacked(reduce_bytes(group, zlib.compress(source.data, zlib.Z_BEST_SPEED), merge))


def all_gather(group: Channel, source: np.ndarray, out: np.ndarray, byte_ranges: list[np.ndarray]) -> None:
    """Gather all members' parts into `out` along the tree; `byte_ranges` has each member's byte ranges of `out`."""
    all_byte_ranges = np.concatenate(byte_ranges)
    parts = reduce_bytes(group, source.tobytes(), lambda values, _: b"".join(values))
    scatter(np.frombuffer(checked(group, parts, size_of(all_byte_ranges)), np.uint8), all_byte_ranges, out)
