"""Digests that prove that two holders have the same state, however it is divided.

Elements are placed in 64-bit words by their global position, two float32 in each. The digest of a set of elements is
the sum of word * weight(position, tensor name) modulo 2**64, where missing elements count as zero: a multilinear hash
(Carter and Wegman, https://doi.org/10.1016/0022-0000(79)90044-8; Lemire and Kaser, https://arxiv.org/abs/1202.4961). So
the digests of any parts add up to the digest of the whole, even if a word is divided. Weights are odd and therefore
invertible, so a change of a single element always changes the digest.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import cache, lru_cache
from itertools import compress
from operator import attrgetter, lt
from typing import Any, NamedTuple

import numpy as np
import torch

from elaswave.base.device_copies import PendingRead, Read, begin_to_fetch, fetch_all, finish_reads, record_event
from elaswave.base.kernels import in_torch, operands
from elaswave.base.kernels.loops import WeighAll, weigh
from elaswave.base.splitmix import MASK, mix

BLOCK = 1 << 16
"""Number of positions that share a multiplier; their table of weights (at most 512 KiB) stays in the second-level
cache."""


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's elements in order of index, flat and contiguous; complex ones as real and imaginary parts."""
    tensor = tensor.detach()
    if tensor.is_neg():  # as the imaginary part of a conjugate: its memory has the other sign
        tensor = tensor.resolve_neg()
    elements = (torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor).contiguous().view(-1)
    # one element counts as contiguous with any stride, but can't be viewed as another dtype then
    return elements if elements.stride(0) == 1 else elements.as_strided(elements.shape, (1,))


def digest(ranges: Sequence[tuple[int, int]], tensors: Mapping[str, torch.Tensor]) -> int:
    """Return a position-dependent 64-bit checksum of tensors, whose elements lie at the global positions `ranges`.

    Element i of each flat tensor is the i-th element of the ranges.
    """
    key = tuple(ranges)
    total = 0
    for name, tensor in tensors.items():
        segments, size = _block_segments(key, tensor.dtype.itemsize)
        if tensor.numel() != size:
            raise ValueError(f"{name} has {tensor.numel()} elements, its ranges have {size}")
        total += _name_multiplier(name) * weigh(tensor, segments, _word_multipliers())
    return total & MASK


def digest_of_all(tensors: Mapping[str, torch.Tensor], read: Read = fetch_all) -> int:
    """Return the digest of whole tensors of real numbers, on any device; `read` waits for the device once."""
    digests = Digests(read)
    digests.add_whole(tensors)
    return digests.total


class Piece(NamedTuple):
    """The part of a tensor that goes into a digest; the tensor's memory is read as elements of `dtype`.

    Attributes:
        key: the key of the digest to which the piece is added.
        position: the position of the piece's first element among all elements of this `name`.
        first: the number of that element in the tensor.
        as_float32: the elements are rounded or widened to float32 first.
    """

    key: Hashable
    name: str
    dtype: torch.dtype
    position: int
    size: int
    first: int = 0
    as_float32: bool = False

    def elements_of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return this piece's elements of a tensor, flat and in the dtype in which they are digested."""
        elements = flat(tensor)
        if elements.dtype is not self.dtype:
            elements = elements.view(self.dtype)
        if elements.numel() != self.size:
            elements = elements[self.first : self.first + self.size]
        return elements.float() if self.as_float32 else elements


class _Launch(NamedTuple):
    """Digests the tensors with these `numbers`; the result of each is multiplied by its factor, and added to a key."""

    numbers: list[int]
    min_bytes: list[int]
    weighing: operands.Weighing
    factors: np.ndarray
    keys: list[Hashable]
    key_numbers: np.ndarray


@lru_cache(maxsize=512)
def _launches_for(pieces: tuple[Piece, ...], device: torch.device) -> tuple[list[_Launch], list[int]]:
    """Plan the kernel launches that checksum these tensor slices on a device, one for each dtype and conversion.

    Also returns the indices of the pieces that must first be copied to float32, as the kernel widens only bfloat16.
    """
    by_dtype = defaultdict[tuple[torch.dtype, bool], list[int]](list)
    to_convert = list[int]()
    for number, piece in enumerate(pieces):
        is_converted = piece.as_float32 and piece.dtype is not torch.float32
        if piece.size:
            is_launched = not is_converted or piece.dtype is torch.bfloat16
            (by_dtype[piece.dtype, is_converted] if is_launched else to_convert).append(number)
    launches = [_launch_for(pieces, numbers, device, is_widened=kind[1]) for kind, numbers in by_dtype.items()]
    return launches, to_convert


def _launch_for(all_pieces: Sequence[Piece], numbers: list[int], device: torch.device, *, is_widened: bool) -> _Launch:
    """Plan one kernel launch that checksums the tensor slices `all_pieces[numbers]`, which have the same dtype.

    `is_widened`: the kernel reads their bfloat16 elements as float32.
    """
    pieces = [all_pieces[number] for number in numbers]
    key_numbers = {key: number for number, key in enumerate(dict.fromkeys(piece.key for piece in pieces))}
    ranges_of_blocks = [(piece.position // BLOCK, -(-(piece.position + piece.size) // BLOCK)) for piece in pieces]
    weighing = operands.Weighing(
        dtype=pieces[0].dtype,
        is_widened=is_widened,
        spans=[(piece.first, piece.size, piece.position) for piece in pieces],
        table=_word_multipliers_on(device),
        blocks=[_block_multipliers_on(device, *blocks) for blocks in ranges_of_blocks],
    )
    return _Launch(
        numbers=numbers,
        min_bytes=[(piece.first + piece.size) * piece.dtype.itemsize for piece in pieces],
        weighing=weighing,
        factors=np.array([_name_multiplier(piece.name) for piece in pieces], np.uint64),
        keys=[*key_numbers],
        key_numbers=np.array([key_numbers[piece.key] for piece in pieces]),
    )


def have_own_memory(tensors: Iterable[torch.Tensor]) -> bool:
    """Return whether all tensors have memory of their own.

    Subclasses that wrap other tensors, as quantized ones may, have none.
    """
    return all(kind.__torch_dispatch__ is torch.Tensor.__torch_dispatch__ for kind in {*map(type, tensors)})


def _are_dense(tensors: Sequence[torch.Tensor]) -> bool:
    """Return whether the memory of each tensor has its elements, in order."""
    has_lazy_signs = any(map(torch.Tensor.is_conj, tensors)) or any(map(torch.Tensor.is_neg, tensors))
    return not has_lazy_signs and have_own_memory(tensors) and all(map(torch.Tensor.is_contiguous, tensors))


ShapeAndDtype = tuple[torch.Size, torch.dtype]
shape_and_dtype_of: Callable[[torch.Tensor], ShapeAndDtype] = attrgetter("shape", "dtype")


def whole_piece(name: str, shape_and_dtype: ShapeAndDtype, *, as_float32: bool) -> Piece:
    """Describe all of a tensor with this shape and dtype as one `Piece`, for the default digest, whose key is empty."""
    shape, dtype = shape_and_dtype
    return Piece("", name, dtype.to_real(), 0, shape.numel() * (1 + dtype.is_complex), as_float32=as_float32)


@lru_cache(maxsize=16)
def _whole_pieces(
    names: tuple[str, ...], shapes_and_dtypes: tuple[ShapeAndDtype, ...], as_float32: bool
) -> tuple[Piece, ...]:
    """Describe each named tensor as one unsliced input of a checksum."""
    return tuple(
        whole_piece(name, shape_and_dtype, as_float32=as_float32)
        for name, shape_and_dtype in zip(names, shapes_and_dtypes, strict=True)
    )


class Digests:
    """Several digests of tensors on any device, which the host reads all at once."""

    def __init__(self, read: Read = fetch_all) -> None:
        """Begin an empty set of checksums by key; `read` copies results from a device to the host."""
        self._read = read
        self._totals: dict[Hashable, int] = {}
        self._queued: list[tuple[_Launch, torch.Tensor]] = []  # queued kernels, with their results on the device
        self._host_copy: tuple[torch.Tensor, torch.Event] | None = None  # their copy to the host, and its event

    def note(self, key: Hashable, value: int) -> None:
        """Add a known value to the digest with this key."""
        self._totals[key] = (self._totals.get(key, 0) + value) & MASK

    def add(self, key: Hashable, ranges: Sequence[tuple[int, int]] | None, tensors: Mapping[str, torch.Tensor]) -> None:
        """Add flat tensors to the digest with this `key`.

        `ranges` are the global positions of each tensor's elements; None means that the tensors are whole.
        """
        pieces = list[Piece]()
        sources = list[torch.Tensor]()
        for name, tensor in tensors.items():
            tensor_ranges = [(0, tensor.numel())] if ranges is None else ranges
            if tensor.is_cpu:
                self.note(key, digest(tensor_ranges, {name: tensor}))
                continue
            first = 0
            for start, stop in tensor_ranges:
                pieces.append(Piece(key, name, tensor.dtype, start, stop - start, first))
                first += stop - start
            sources += [tensor] * len(tensor_ranges)
        self.add_pieces(tuple(pieces), sources)

    def add_whole(self, tensors: Mapping[str, torch.Tensor], *, as_float32: bool = False) -> None:
        """Add whole tensors of any shape to the default digest, whose key is empty.

        With `as_float32`, their values are converted first. Host tensors that need no conversion take one call.
        """
        in_one_call = {
            name: tensor.contiguous()
            for name, tensor in tensors.items()
            if tensor.is_cpu and (not as_float32 or tensor.dtype is torch.float32)
        }
        if in_one_call:
            shapes = tuple((name, tensor.numel(), tensor.itemsize) for name, tensor in in_one_call.items())
            self.note("", _host_hasher_for(shapes)([*in_one_call.values()], _word_multipliers()))
        others = {name: tensor for name, tensor in tensors.items() if name not in in_one_call}
        shapes_and_dtypes = tuple(map(shape_and_dtype_of, others.values()))
        self.add_pieces(_whole_pieces(tuple(others), shapes_and_dtypes, as_float32), [*others.values()])

    def add_pieces(self, pieces: tuple[Piece, ...], tensors: Sequence[torch.Tensor]) -> None:
        """Add a slice of each tensor, which its `Piece` describes, to the checksum that the piece names.

        A device needs one launch for each dtype, and the host makes no views for it.
        """
        if any(map(attrgetter("is_cpu"), tensors)):
            pieces, tensors = self._add_on_host(pieces, tensors)
        if not _are_dense(tensors):
            self._add_copies(pieces, tensors)
        elif pieces:
            self._launch(pieces, tensors)

    def _launch(self, pieces: tuple[Piece, ...], tensors: Sequence[torch.Tensor]) -> None:
        """Queue the kernels that digest one piece of each tensor on a device; `results` reads their sums later."""
        launches, to_convert = _launches_for(pieces, tensors[0].device)
        for launch in launches:
            values = [*map(tensors.__getitem__, launch.numbers)]
            if any(map(lt, map(attrgetter("nbytes"), values), launch.min_bytes, strict=True)):
                raise ValueError("a piece to be digested lies beyond the end of its tensor")
            self._queued.append((launch, in_torch.weigh(values, launch.weighing)))
        for number in to_convert:
            self._add_copy(pieces[number], tensors[number])

    def _add_on_host(
        self, pieces: Sequence[Piece], tensors: Sequence[torch.Tensor]
    ) -> tuple[tuple[Piece, ...], list[torch.Tensor]]:
        """Digest the pieces of tensors on the host, and return the pieces and tensors that are on a device."""
        pairs = [*zip(pieces, tensors, strict=True)]
        for piece, tensor in pairs:
            if tensor.is_cpu:
                elements = {piece.name: piece.elements_of(tensor)} if piece.size else {}
                self.note(piece.key, digest([(piece.position, piece.position + piece.size)], elements))
        on_device = [(piece, tensor) for piece, tensor in pairs if not tensor.is_cpu]
        return tuple(piece for piece, _ in on_device), [tensor for _, tensor in on_device]

    def _add_copies(self, pieces: Sequence[Piece], tensors: Sequence[torch.Tensor]) -> None:
        """Digest pieces of which some need a copy, as their tensors are strided, conjugated or wrapper subclasses."""
        are_dense = [_are_dense([tensor]) for tensor in tensors]
        self.add_pieces(tuple(compress(pieces, are_dense)), [*compress(tensors, are_dense)])
        for piece, tensor, is_dense in zip(pieces, tensors, are_dense, strict=True):
            if piece.size and not is_dense:
                self._add_copy(piece, tensor)

    def _add_copy(self, piece: Piece, tensor: torch.Tensor) -> None:
        """Digest a contiguous, converted copy of one piece.

        Pieces are copied one at a time, as the copies of all may not fit into memory.
        """
        elements = piece.elements_of(tensor)
        self._launch((piece._replace(dtype=elements.dtype, first=0, as_float32=False),), [elements])

    def pending_reads(self) -> list[PendingRead]:
        """Return the reads that `results` would wait for, so that the host can do them together with other reads."""
        return [(torch.cat([sums for _, sums in self._queued]), self._receive)] if self._queued else []

    def _receive(self, values: torch.Tensor) -> None:
        """Add the sums that the queued kernels have computed, which the host has read as `values`, to their digests."""
        remaining = np.array(values.tolist(), np.int64).view(np.uint64)
        for launch, _ in self._queued:
            totals = np.zeros(len(launch.keys), np.uint64)
            np.add.at(totals, launch.key_numbers, remaining[: len(launch.numbers)] * launch.factors)
            remaining = remaining[len(launch.numbers) :]
            for key, total in zip(launch.keys, totals.tolist(), strict=True):
                self.note(key, total)
        self._queued = []

    def begin(self) -> None:
        """Start to copy the results to the host, so that `results` needn't wait for device work queued after this."""
        for sums, _ in self.pending_reads():
            self._host_copy = begin_to_fetch(sums), record_event(sums.device)

    @property
    def are_known(self) -> bool:
        """Whether `results` would return without waiting for a device."""
        return not self._queued or (self._host_copy is not None and self._host_copy[1].query())

    def results(self) -> dict[Hashable, int]:
        """Return the digests by key; this waits for the device if they have not been read."""
        if self._host_copy is not None:
            values, arrived = self._host_copy
            self._host_copy = None
            arrived.synchronize()
            self._receive(values)
        finish_reads(self.pending_reads(), self._read)
        return dict(self._totals)

    @property
    def total(self) -> int:
        return combine(self.results().values())


@lru_cache(maxsize=16)
def _word_multipliers_on(device: torch.device) -> torch.Tensor:
    return _word_multipliers().to(device)


@lru_cache(maxsize=1 << 15)
def _block_multipliers_on(device: torch.device, first: int, last: int) -> torch.Tensor:
    """Return the hash's multipliers of the blocks of positions from `first` up to `last`, on a device."""
    weights = np.array([_block_multiplier(block) for block in range(first, last)], np.uint64)
    return torch.from_numpy(weights.view(np.int64)).to(device)


def combine(digests: Iterable[int]) -> int:
    return sum(digests) & MASK


@lru_cache(maxsize=4096)  # a shard is digested in blocks
def _block_segments(ranges: tuple[tuple[int, int], ...], itemsize: int) -> tuple[torch.Tensor, int]:
    """Split element ranges at the hash's block boundaries; return the segments, and their total number of elements.

    Each row, as `loops.weigh` needs it, has the block's multiplier and three byte offsets: the segment's start in its
    block, and its start and stop in the tensor.
    """
    segments = []
    offset_in_tensor = 0
    for start, stop in ranges:
        while start < stop:
            block, offset_in_block = divmod(start, BLOCK)
            size = min(stop - start, BLOCK - offset_in_block)
            segments.append(
                [
                    _block_multiplier(block),
                    *(itemsize * element for element in (offset_in_block, offset_in_tensor, offset_in_tensor + size)),
                ]
            )
            start = start + size
            offset_in_tensor = offset_in_tensor + size
    return torch.from_numpy(np.array(segments, np.uint64).reshape(-1, 4).view(np.int64)), offset_in_tensor


@lru_cache(maxsize=16)
def _host_hasher_for(shapes: tuple[tuple[str, int, int], ...]) -> WeighAll:
    """Return a function that digests whole host tensors, which are given by name, size and bytes per element."""
    segments_by_tensor = [_block_segments(((0, size),), itemsize)[0].numpy().copy() for _, size, itemsize in shapes]
    for (name, _, _), segments in zip(shapes, segments_by_tensor, strict=True):
        # Column 0 has each block's multiplier; fold that of the tensor's name into it.
        segments[:, 0] = (segments[:, 0].view(np.uint64) * np.uint64(_name_multiplier(name))).view(np.int64)
    return WeighAll(segments_by_tensor)


@cache
def _word_multipliers() -> torch.Tensor:
    """Return the odd weights of the words in a block, (BLOCK,) int64.

    Only some are used if a word holds several elements.
    """
    words: Any = np.arange(BLOCK, dtype=np.uint64)  # `mix` scrambles all at once
    return torch.from_numpy(np.asarray(mix(words) | 1).view(np.int64))


@lru_cache(maxsize=1 << 16)
def _block_multiplier(block: int | np.integer) -> int:
    """Return the hash's odd, pseudo-random multiplier for a block of positions."""
    return mix(int(block) ^ 0x5851F42D4C957F2D) | 1


@cache
def _name_multiplier(name: str) -> int:
    """Return the hash's odd, pseudo-random multiplier for the tensor with this name."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "little") | 1


# Values that may differ by rounding, such as those that other processors have drawn, have similar fingerprints.

SAMPLED = 64  # elements of a unit that are compared, to save time
TOLERANCE = 1e-3


def fingerprint(values: torch.Tensor) -> tuple[int, int]:
    """Return a rough fingerprint of values, by which workers check that they have built the same initial weights.

    It is the sum and the absolute sum of a sample, as bits of float64; zeros if there are no values. Unlike a digest,
    it allows for rounding.
    """
    sample = values[:: max(1, values.numel() // SAMPLED)].double()
    total, absolute_total = torch.stack([sample.sum(), sample.abs().sum()]).view(torch.int64).tolist()
    return total, absolute_total


def first_difference(fingerprints: Sequence[Sequence[int]]) -> int | None:
    """Return the first unit (layer) whose values differ between workers by more than `TOLERANCE`; None if none does.

    `fingerprints`: for each worker, the `fingerprint`s of all units, one after another.
    """
    table = torch.tensor(fingerprints).view(torch.float64).view(len(fingerprints), -1, 2)
    for unit, rows in enumerate(table.unbind(1)):
        # A row is one worker's sum and absolute sum; both are 0 if the worker lacks this unit.
        present = rows[rows[:, 1] > 0]
        if len(present) and (present[:, 0] - present[0, 0]).abs().max() > TOLERANCE * present[:, 1].max():
            return unit
    return None
