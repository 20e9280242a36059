"""Digests that prove that two holders have the same state, however it is divided.

Elements are placed in 64-bit words by their global position, two float32 in each. The digest of a set of elements is
the sum of word * weight(position, tensor name) modulo 2**64, where missing elements count as zero: a multilinear hash
(Carter and Wegman, https://doi.org/10.1016/0022-0000(79)90044-8; Lemire and Kaser, https://arxiv.org/abs/1202.4961). So
the digests of any parts add up to the digest of the whole, even if a word is divided. Weights are odd and therefore
invertible, so a change of a single element always changes the digest.
"""

import hashlib
from collections.abc import Hashable, Iterable, Mapping, Sequence
from functools import cache, lru_cache

import numpy as np
import torch

from elaswave.base.device import PendingRead, Read, begin_to_fetch, fetch_all, finish_reads, record_event
from elaswave.base.kernels import in_torch
from elaswave.base.kernels.loops import WeighAll, weigh

BLOCK = 1 << 16
"""Positions that share a multiplier; their table of weights (at most 512 KiB) stays in the second-level cache."""

_MASK = (1 << 64) - 1


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """The elements of a tensor in order of index, without gaps; of complex ones, the real and the imaginary parts."""
    tensor = tensor.detach()
    if tensor.is_neg():  # as the imaginary part of a conjugate: its memory has the other sign
        tensor = tensor.resolve_neg()
    elements = (torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor).contiguous().view(-1)
    # one element counts as contiguous with any stride, but can't be viewed as another dtype then
    return elements if elements.stride(0) == 1 else elements.as_strided(elements.shape, (1,))


def digest(ranges: Sequence[tuple[int, int]], tensors: Mapping[str, torch.Tensor]) -> int:
    """Digest of the elements in `ranges`, in [0, 2**64); element i of each flat tensor is their i-th element."""
    key = tuple(ranges)
    total = 0
    for name, tensor in tensors.items():
        pieces, size = _pieces(key, tensor.dtype.itemsize)
        if tensor.numel() != size:
            raise ValueError(f"{name} has {tensor.numel()} elements, its ranges have {size}")
        total += _kind_weight(name) * weigh(tensor, pieces, _table())
    return total & _MASK


def digest_of_all(tensors: Mapping[str, torch.Tensor], read: Read = fetch_all) -> int:
    """Digest of whole tensors of real numbers, on any device; `read` waits for the device once."""
    return start_digest_of_all(tensors, read).total


def start_digest_of_all(tensors: Mapping[str, torch.Tensor], read: Read = fetch_all) -> "Digests":
    """As `digest_of_all`, without waiting: it is the `total` of the result."""
    digests = Digests(read)
    on_host = {name: tensor.contiguous() for name, tensor in tensors.items() if tensor.is_cpu}
    digests.add("", None, {name: flat(tensor) for name, tensor in tensors.items() if not tensor.is_cpu})
    if on_host:  # in one call
        weigh_all = _weigh_all_of(tuple((name, tensor.numel(), tensor.itemsize) for name, tensor in on_host.items()))
        digests.note("", weigh_all([*on_host.values()], _table()))
    return digests


class Digests:
    """Several digests of tensors on any device, which the host reads all at once."""

    def __init__(self, read: Read = fetch_all) -> None:
        self._read = read
        self._totals: dict[Hashable, int] = {}
        self._unread: list[tuple[Hashable, Sequence[str], torch.Tensor]] = []
        self._arriving: tuple[torch.Tensor, torch.Event] | None = None

    def note(self, key: Hashable, value: int) -> None:
        self._totals[key] = (self._totals.get(key, 0) + value) & _MASK

    def add(self, key: Hashable, ranges: Sequence[tuple[int, int]] | None, tensors: Mapping[str, torch.Tensor]) -> None:
        """Add up digests of flat tensors, see `digest`; without `ranges`, they are whole."""
        pieces = list[tuple[str, torch.Tensor, int]]()
        for name, tensor in tensors.items():
            tensor_ranges = [(0, tensor.numel())] if ranges is None else ranges
            local = 0
            if tensor.is_cpu:
                self.note(key, digest(tensor_ranges, {name: tensor}))
                continue
            for start, stop in tensor_ranges:
                if start < stop:
                    pieces.append((name, tensor[local : local + stop - start], start))
                local += stop - start
        self.add_pieces(key, pieces)

    def add_pieces(self, key: Hashable, pieces: Iterable[tuple[str, torch.Tensor, int]]) -> None:
        """Each has a name, some elements, and the position of the first; a device digests all in one launch."""
        on_device = list[tuple[str, torch.Tensor, int, torch.Tensor]]()
        for name, piece, start in pieces:
            stop = start + len(piece)
            if piece.is_cpu:
                self.note(key, digest([(start, stop)], {name: piece}))
            else:
                on_device.append((name, piece, start, _blocks_on(piece.device, start // BLOCK, -(-stop // BLOCK))))
        if on_device:
            names, parts, starts, blocks = zip(*on_device, strict=True)
            sums = in_torch.weigh(parts, starts, _table_on(parts[0].device), blocks)
            self._unread.append((key, names, sums))

    def pending_reads(self) -> list[PendingRead]:
        """What `results` would wait for; the host can read it together with other values."""
        return [(torch.cat([sums for *_, sums in self._unread]), self._receive)] if self._unread else []

    def _receive(self, values: torch.Tensor) -> None:
        unread = self._unread
        self._unread = []
        places = [(key, name) for key, names, _ in unread for name in names]
        for (key, name), value in zip(places, values.tolist(), strict=True):
            self.note(key, _kind_weight(name) * value)

    def begin(self) -> None:
        """Begin to copy results to the host: `results` then waits for nothing that a device is given later."""
        for sums, _ in self.pending_reads():
            self._arriving = begin_to_fetch(sums), record_event(sums.device)

    @property
    def are_known(self) -> bool:
        return not self._unread or (self._arriving is not None and self._arriving[1].query())

    def results(self) -> dict[Hashable, int]:
        """Waits for the device, if they have not been read."""
        if self._arriving is not None:
            values, arrived = self._arriving
            self._arriving = None
            arrived.synchronize()
            self._receive(values)
        finish_reads(self.pending_reads(), self._read)
        return dict(self._totals)

    @property
    def total(self) -> int:
        return combine(self.results().values())


@lru_cache(maxsize=16)
def _table_on(device: torch.device) -> torch.Tensor:
    return _table().to(device)


@lru_cache(maxsize=1 << 15)
def _blocks_on(device: torch.device, first: int, last: int) -> torch.Tensor:
    weights = np.array([_block_weight(block) for block in range(first, last)], np.uint64)
    return torch.from_numpy(weights.view(np.int64)).to(device)


def combine(digests: Iterable[int]) -> int:
    return sum(digests) & _MASK


@lru_cache(maxsize=256)
def _pieces(ranges: tuple[tuple[int, int], ...], itemsize: int) -> tuple[torch.Tensor, int]:
    """Ranges cut at blocks, as `loops.weigh` needs them for elements of this size; and the number of elements."""
    pieces = []
    local = 0
    for start, stop in ranges:
        while start < stop:
            block, low = divmod(start, BLOCK)
            size = min(stop - start, BLOCK - low)
            pieces.append([_block_weight(block), *(itemsize * at for at in (low, local, local + size))])
            start = start + size
            local = local + size
    return torch.from_numpy(np.array(pieces, np.uint64).reshape(-1, 4).view(np.int64)), local


@lru_cache(maxsize=16)
def _weigh_all_of(shapes: tuple[tuple[str, int, int], ...]) -> WeighAll:
    """For whole tensors, given by name, size and bytes per element."""
    pieces_by_tensor = [_pieces(((0, size),), itemsize)[0].numpy().copy() for _, size, itemsize in shapes]
    for (name, _, _), pieces in zip(shapes, pieces_by_tensor, strict=True):
        pieces[:, 0] = (pieces[:, 0].view(np.uint64) * np.uint64(_kind_weight(name))).view(np.int64)
    return WeighAll(pieces_by_tensor)


def _mix(value: np.ndarray) -> np.ndarray:
    """splitmix64 (https://doi.org/10.1145/2714064.2660195) of every uint64."""
    value = value + np.uint64(0x9E3779B97F4A7C15)
    value = (value ^ (value >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ (value >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return value ^ (value >> np.uint64(31))


@cache
def _table() -> torch.Tensor:
    """Odd weights of the words in a block, (BLOCK,) int64; only some are used if a word holds several elements."""
    return torch.from_numpy((_mix(np.arange(BLOCK, dtype=np.uint64)) | np.uint64(1)).view(np.int64))


@lru_cache(maxsize=1 << 16)
def _block_weight(block: int) -> int:
    return int(_mix(np.array([block ^ 0x5851F42D4C957F2D], np.uint64))[0]) | 1


@cache
def _kind_weight(name: str) -> int:
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "little") | 1


# Values that may differ by rounding, such as those that other processors have drawn, leave similar impressions.

SAMPLED = 64  # elements of a unit that are compared, to save time
TOLERANCE = 1e-3


def impression(values: torch.Tensor) -> tuple[int, int]:
    """Sum and absolute sum of some elements, as bits of float64; zeros when it is empty."""
    sample = values[:: max(1, values.numel() // SAMPLED)].double()
    total, size = torch.stack([sample.sum(), sample.abs().sum()]).view(torch.int64).tolist()
    return total, size


def first_difference(impressions: Sequence[Sequence[int]]) -> int | None:
    table = torch.tensor(impressions).view(torch.float64).view(len(impressions), -1, 2)
    for unit, rows in enumerate(table.unbind(1)):
        present = rows[rows[:, 1] > 0]
        if len(present) and (present[:, 0] - present[0, 0]).abs().max() > TOLERANCE * present[:, 1].max():
            return unit
    return None
