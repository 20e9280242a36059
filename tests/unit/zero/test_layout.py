"""Cuts over everybody cover every element once, and are balanced."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cuts import CHUNKS, KINDS, SIZES

from elaswave.base.ranges import count, intersect
from elaswave.state.zero.layout import Layout, cut

NUMBERS = st.integers(1, 9)


@given(SIZES, NUMBERS, KINDS, CHUNKS)
def test_every_element_belongs_to_exactly_one_shard(sizes, number, kind, chunk):
    layout = cut(sizes, number, kind, chunk)
    ranges = sorted(r for shard in range(number) for r in layout.ranges(shard))
    assert all(start < stop for start, stop in ranges)
    assert [start for start, _ in ranges] == [0, *(stop for _, stop in ranges)][: len(ranges)]
    assert (ranges[-1][1] if ranges else 0) == sum(sizes) == layout.num_elements


@given(SIZES, NUMBERS, KINDS, CHUNKS)
def test_boundaries_are_multiples_of_the_chunk_inside_one_layer(sizes, number, kind, chunk):
    layout = cut(sizes, number, kind, chunk)
    ends = [sum(sizes[: i + 1]) for i in range(len(sizes))]
    for shard in range(number):
        assert list(layout.ranges(shard)) == sorted(layout.ranges(shard))
        for start, stop in layout.ranges(shard):
            layer = next(i for i, end in enumerate(ends) if start < end)
            begin = ends[layer] - sizes[layer]
            assert (start - begin) % chunk == 0
            assert stop == ends[layer] or (stop < ends[layer] and (stop - begin) % chunk == 0)


@given(SIZES, NUMBERS, KINDS, CHUNKS)
def test_shards_are_balanced_however_many_layers(sizes, number, kind, chunk):
    layout = cut(sizes, number, kind, chunk)
    mean = sum(sizes) / number
    assert all(abs(layout.size(shard) - mean) < 2 * chunk for shard in range(number))


@given(SIZES, NUMBERS, CHUNKS)
def test_interleaved_layers_are_balanced_one_by_one(sizes, number, chunk):
    layout = cut(sizes, number, "interleaved", chunk)
    start = 0
    for size in sizes:
        parts = [count(intersect(layout.ranges(shard), [(start, start + size)])) for shard in range(number)]
        assert all(abs(part - size / number) < 2 * chunk for part in parts)
        start += size


def test_surplus_chunks_do_not_pile_up_on_one_shard():
    layout = cut([5 * 256] * 40, 4, "interleaved", 256)
    assert {layout.size(shard) for shard in range(4)} == {40 * 5 * 256 // 4}


def test_short_tails_do_not_pile_up_on_the_last_shard():
    layout = cut([4 * 256 + 10] * 100, 4, "interleaved", 256)
    sizes = [layout.size(shard) for shard in range(4)]
    assert max(sizes) - min(sizes) <= 256


@pytest.mark.parametrize(("sizes", "number", "chunk"), [([1], 0, 1), ([-1], 1, 1), ([1], 1, 0)])
def test_impossible_cuts_are_errors(sizes, number, chunk):
    with pytest.raises(ValueError, match="cannot cut"):
        cut(sizes, number, "interleaved", chunk)


def test_contiguous_shards_are_one_stretch():
    layout: Layout = cut([1000] * 10, 4, "contiguous", 10)
    for shard in range(4):
        ranges = layout.ranges(shard)
        assert all(a[1] == b[0] for a, b in itertools.pairwise(ranges))
