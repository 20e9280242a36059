"""A worker's shards: only verified layouts are offered to a recovery, and shards travel in pieces of buckets."""

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.allocation import MMAP_BYTES
from elaswave.base.device import CPU
from elaswave.base.ranges import Range
from elaswave.communicator.spans import spread
from elaswave.engines.pipeline.shards.local_shards import LocalShards, select_ranges
from elaswave.state.numerics.digests import combine, digest
from elaswave.state.zero.interleaved_layout import cut
from elaswave.state.zero.snapshot_ring import ShardOffer

SIZE = 20


@st.composite
def pieces(draw: st.DrawFn) -> list[Range]:
    """Ascending disjoint ranges; some empty, some side by side."""
    bounds = sorted(draw(st.lists(st.integers(0, SIZE), max_size=8)))
    return list(zip(bounds[::2], bounds[1::2], strict=False))


@given(pieces())
def test_what_is_spread_is_what_was_collected(ranges: list[Range]):
    flat = torch.arange(SIZE)
    values = select_ranges(flat, ranges)
    assert values.tolist() == [i for start, stop in ranges for i in range(start, stop)]
    out = torch.full((SIZE,), -1)
    spread(values, ranges, out)
    inside = {i for start, stop in ranges for i in range(start, stop)}
    assert out.tolist() == [i if i in inside else -1 for i in range(SIZE)]


def test_a_single_piece_is_not_copied():
    flat = torch.arange(SIZE)
    view = select_ranges(flat, [(3, 7)])
    assert view.data_ptr() == flat[3:].data_ptr()
    view.fill_(-5)  # as a reduce-scatter does that writes to its place at once
    before = flat.clone()
    spread(view, [(3, 7)], flat)
    assert torch.equal(flat, before)


def test_several_pieces_are_copied():
    flat = torch.arange(SIZE)
    select_ranges(flat, [(0, 2), (5, 6)]).fill_(-5)
    assert flat.tolist() == list(range(SIZE))
    assert select_ranges(flat, []).shape == (0,)


@pytest.mark.parametrize(("size", "is_kept"), [(MMAP_BYTES // 4, True), (MMAP_BYTES // 4 - 1, False)])
def test_only_a_gradient_that_the_heap_has_no_room_for_keeps_its_memory(size: int, is_kept: bool):
    optimizer: Any = SimpleNamespace(num_elements=size)
    unused: Any = None
    shards = LocalShards(layout_number=0, index=0, layout=unused, optimizer=optimizer, snapshots=unused)
    first = shards.memory_for_gradient(CPU)
    assert (first.shape, first.dtype) == ((size,), torch.float32)
    assert (shards.memory_for_gradient(CPU) is first) == is_kept


class States:
    """Versions of one shard."""

    def __init__(self, **versions: torch.Tensor) -> None:
        self._slots = {int(name[1:]): SimpleNamespace(tensors={"master": values}) for name, values in versions.items()}

    @property
    def versions(self) -> tuple[int, ...]:
        return tuple(self._slots)

    def state(self, version: int) -> Any:
        return self._slots[version]


LAYOUT = cut([8, 6], 2, chunk=1)
FLAT = torch.arange(14.0)


def shard(index: int, factor: float = 1.0) -> torch.Tensor:
    return torch.cat([FLAT[start:stop] for start, stop in LAYOUT.ranges(index)]) * factor


def local_shards(*, whole: bool = True) -> LocalShards:
    """The second of two shards, and a copy of the first."""

    def offers(own: Iterable[int]) -> tuple[ShardOffer, ...]:
        found = [*((1, version) for version in own), (0, 4), (0, 3)]
        layout = {"layout_epoch": 7, "num_shards": 2}
        return tuple(ShardOffer(**layout, shard=shard, version=version, owner=shard == 1) for shard, version in found)

    snapshots: Any = SimpleNamespace(copies={0: States(v4=shard(0), v3=shard(0, 0.5))}, offers=offers)
    optimizer: Any = States(v4=shard(1))
    return LocalShards(
        layout_number=7, index=1, layout=LAYOUT, optimizer=optimizer, snapshots=snapshots, is_verified=whole
    )


def test_a_verified_layout_offers_its_shard_and_its_snapshots():
    offers = [(offer.shard, offer.version, offer.owner) for offer in local_shards().offers()]
    assert offers == [(1, 4, True), (0, 4, False), (0, 3, False)]
    assert {(offer.layout_epoch, offer.num_shards) for offer in local_shards().offers()} == {(7, 2)}


def test_an_unverified_layout_offers_nothing():
    assert local_shards(whole=False).offers() == ()


def test_own_shard_and_copies_are_found_by_shard_and_version():
    held = local_shards()
    assert torch.equal(held.part(1, 4).tensors["master"], shard(1))
    assert torch.equal(held.part(0, 3).tensors["master"], shard(0, 0.5))
    assert torch.equal(held.part(0, 4).tensors["master"], shard(0))
    assert held.part(0, 4).ranges == LAYOUT.ranges(0)
    with pytest.raises(KeyError):
        held.state(0, 2)
    with pytest.raises(KeyError):
        held.state(1, 3)


def test_digests_of_all_shards_are_the_digest_of_the_whole():
    held = local_shards()
    assert combine([held.digest(0, 4), held.digest(1, 4)]) == digest(((0, 14),), {"master": FLAT})
    held.state(1, 4).tensors["master"][2] += 1
    assert combine([held.digest(0, 4), held.digest(1, 4)]) != digest(((0, 14),), {"master": FLAT})


def test_the_digests_of_the_last_three_versions_are_kept():
    held = local_shards()
    for version in (1, 2, 3, 4):
        held.record_digests(version, [version, version + 1])
    assert held.digests == {2: (2, 3), 3: (3, 4), 4: (4, 5)}
    held.record_digests(3, [0, 0])
    assert held.digests == {2: (2, 3), 3: (0, 0), 4: (4, 5)}
