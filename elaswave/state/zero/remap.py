"""Carry out a plan of transfers: fill a new shard from old ones, here and on other workers.

Old shards are only read, so after a fault everything needed to start again still exists. Messages are sent and received
in the background. Copying needs no messages, so another thread can do it: call `ask`, `pack`, `send`, `keeping`, and
`take` once everything is `ready`. Callers that just wait use `start` and `finish`. Data that is contiguous in the shard
is not packed or unpacked: it is sent from, or received in, its place.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Self

import torch

from elaswave.base.ranges import Range, count
from elaswave.links.group import Group
from elaswave.links.inbox import Handle
from elaswave.state.zero.layout import Transfer

TAG = 0x5A01
PIECE_ELEMENTS = 1 << 20  # elements copied at a time, which takes about a millisecond


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """A shard, or a copy of one, as flat tensors; element i of each belongs to the i-th of the ascending `ranges`."""

    ranges: tuple[Range, ...]
    tensors: Mapping[str, torch.Tensor]

    def __post_init__(self) -> None:
        size = count(self.ranges)
        for name, tensor in self.tensors.items():
            if tensor.numel() != size:
                raise ValueError(f"{name} has {tensor.numel()} elements, its ranges have {size}")


NOTHING = Part(ranges=(), tensors={})  # target of a worker that only sends


class Remap:
    """One worker's side of a plan.

    Args:
        group: contains all workers of the plan; every member runs the same plan with equal options.
        plan: where every element comes from: the result of `layout.route`, `supply` or `addends`.
        sources: what this worker has, such as old shards at the agreed version, by `Transfer.shard`; it must not change
            until everything has been sent.
        kinds: tensors to move, and their dtype in messages. Tensors of another dtype are rounded once at the source,
            also if they stay on this worker. By default all tensors of the target, with their dtype.
        add: add to the target instead of overwriting it; then an element may come from several sources. Values already
            in the target count, so the plan must not contain them. Floats are added in the order in which the plan
            first names their sources.
        tag: of the messages; must differ between concurrent plans.
    """

    def __init__(
        self,
        group: Group,
        plan: Sequence[Transfer],
        sources: Mapping[int, Part],
        target: Part = NOTHING,
        *,
        kinds: Mapping[str, torch.dtype] | None = None,
        add: bool = False,
        patient: bool = False,
        tag: int = TAG,
    ) -> None:
        self._group = group
        self._me = group.members[group.rank]
        self._plan = plan
        self._sources = {shard: _Index(part) for shard, part in sources.items()}
        self._target = _Index(target)
        self._add = add
        self._patient = patient
        self._tag = tag
        dtypes = {name: tensor.dtype for name, tensor in target.tensors.items()} if kinds is None else kinds
        self._kinds = dict(sorted(dtypes.items()))
        self._element_bytes = sum(dtype.itemsize for dtype in self._kinds.values())
        self._packed: list[tuple[int, torch.Tensor]] = []
        self._sends: list[Handle] = []
        self._receives: list[_Receive] = []
        self.bytes_sent = self.bytes_kept = 0
        self._incoming = [t for t in plan if t.destination == self._me != t.source]
        self._outgoing = self._by_peer([t for t in plan if t.source == self._me != t.destination], "destination")
        self.bytes_received = self._element_bytes * _size(self._incoming)

    def start(self) -> Self:
        """Post all messages, and copy local data meanwhile."""
        self.ask()
        self.pack()
        self.send()
        for copy in self.keeping():
            copy()
        return self

    def ask(self) -> None:
        for peer, transfers in self._by_peer(self._incoming, "source").items():
            for kind, dtype in self._kinds.items():
                place = None if self._add else _in_place(self._target, kind, dtype, transfers)
                message = torch.empty(_size(transfers), dtype=dtype) if place is None else place
                handle = self._group.irecv(message, peer, self._tag)
                self._receives.append(_Receive(handle, kind, message, transfers if place is None else ()))

    @property
    def is_contiguous(self) -> bool:
        """Whether every message lies in one piece in its shard, so that `pack` copies nothing."""
        return all(
            _in_place(self._sources[transfers[0].shard], kind, dtype, transfers) is not None
            for transfers in self._outgoing.values()
            for kind, dtype in self._kinds.items()
        )

    def pack(self) -> None:
        known: dict[object, torch.Tensor] = {}
        for peer, transfers in self._outgoing.items():
            for kind, dtype in self._kinds.items():
                key = (kind, *((t.shard, t.start, t.stop) for t in transfers))
                if key not in known:
                    known[key] = self._pack(kind, dtype, transfers)
                self._packed.append((peer, known[key]))
        self.bytes_sent = sum(message.nbytes for _, message in self._packed)

    def send(self) -> None:
        self._sends += [
            self._group.isend(message, peer, self._tag, patient=self._patient) for peer, message in self._packed
        ]
        self._packed = []

    def keeping(self) -> list[Callable[[], object]]:
        """Functions that copy local data, piece by piece; they need no messages."""
        copies: list[Callable[[], object]] = []
        for shard, start, place, size in self._kept():
            self.bytes_kept += size * self._element_bytes
            for at in range(0, size, PIECE_ELEMENTS):
                stop = min(at + PIECE_ELEMENTS, size)
                for kind, dtype in self._kinds.items():
                    room = self._target.tensors[kind][place + at : place + stop]
                    piece = self._sources[shard].tensors[kind][start + at : start + stop]
                    copies.append(partial(self._fill, room, piece, dtype))
        return copies

    def _kept(self) -> Iterator[tuple[int, int, int, int]]:
        shard = start = place = size = 0
        for t in self._plan:
            if t.source == t.destination == self._me:
                here = self._sources[t.shard].place(t.start)
                there = self._target.place(t.start)
                if (t.shard, here, there) != (shard, start + size, place + size):
                    yield shard, start, place, size
                    shard = t.shard
                    start = here
                    place = there
                    size = 0
                size += t.stop - t.start
        yield shard, start, place, size

    @property
    def ready(self) -> bool:
        return all(handle.done for handle in self._sends) and all(one.handle.done for one in self._receives)

    def poll(self) -> None:
        """Make progress on messages without waiting; raises as `wait` does."""
        self._group.poll()

    def wait(self) -> None:
        """Wait for all messages. After PeerLost, old shards are unchanged, and the target must not be used."""
        self._group.wait([*(one.handle for one in self._receives), *self._sends])

    def take(self) -> None:
        """Copy received data into the target; needs no messages."""
        for one in self._receives:
            pieces = one.message.split([t.stop - t.start for t in one.transfers]) if one.transfers else ()
            for t, piece in zip(one.transfers, pieces, strict=True):
                self._fill(self._target.find(one.kind, t.start, t.stop), piece, piece.dtype)
        self._receives = []
        self._sends = []

    def finish(self) -> None:
        """Wait until the target is complete and everything has been sent; raises as `wait` does."""
        self.wait()
        self.take()

    def _by_peer(self, transfers: Sequence[Transfer], role: str) -> dict[int, list[Transfer]]:
        found: dict[int, list[Transfer]] = {}
        for transfer in transfers:
            found.setdefault(self._group.members.index(getattr(transfer, role)), []).append(transfer)
        return found

    def _pack(self, kind: str, dtype: torch.dtype, transfers: Sequence[Transfer]) -> torch.Tensor:
        place = _in_place(self._sources[transfers[0].shard], kind, dtype, transfers)
        if place is not None:
            return place
        pieces = [self._sources[t.shard].find(kind, t.start, t.stop) for t in transfers]
        return torch.cat([piece.to(dtype) for piece in pieces])

    def _fill(self, room: torch.Tensor, piece: torch.Tensor, dtype: torch.dtype) -> None:
        if self._add:
            room.add_(piece.to(dtype))
        else:
            room.copy_(piece.to(dtype))


@dataclass(frozen=True, slots=True)
class _Receive:
    """A posted receive of `message`; `transfers` are ranges to copy from there, none if it is received in place."""

    handle: Handle
    kind: str
    message: torch.Tensor
    transfers: Sequence[Transfer]


def _size(transfers: Sequence[Transfer]) -> int:
    return sum(t.stop - t.start for t in transfers)


class _Index:
    def __init__(self, part: Part) -> None:
        self.tensors = part.tensors
        self._starts = [start for start, _ in part.ranges]
        self._offsets = list(accumulate((stop - start for start, stop in part.ranges), initial=0))

    def find(self, kind: str, start: int, stop: int) -> torch.Tensor:
        first = self.place(start)
        return self.tensors[kind][first : first + stop - start]

    def place(self, element: int) -> int:
        index = bisect_right(self._starts, element) - 1
        return self._offsets[index] + element - self._starts[index]


def _in_place(index: _Index, kind: str, dtype: torch.dtype, transfers: Sequence[Transfer]) -> torch.Tensor | None:
    if len(transfers) != 1 or index.tensors[kind].dtype != dtype:
        return None
    return index.find(kind, transfers[0].start, transfers[0].stop)
