"""Cuts over everybody cover every element once, and are balanced."""

import itertools
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cuts import CHUNKS, KINDS, SIZES

from elaswave.base.ranges import count, intersect
from elaswave.state.zero.interleaved_layout import Layout, cut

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


def test_contiguous_shards_are_one_range():
    layout: Layout = cut([1000] * 10, 4, "contiguous", 10)
    for shard in range(4):
        ranges = layout.ranges(shard)
        assert all(a[1] == b[0] for a, b in itertools.pairwise(ranges))


def nearest(position: Fraction, chunk: int, size: int) -> int:
    """The multiple of a chunk that is nearest to a position in a unit, the upper of two; or an end of the unit."""
    return min(max(int(position / chunk + Fraction(1, 2)) * chunk, 0), size)


def bounds_in(layout: Layout, unit: int) -> list[int]:
    begin = sum(layout.unit_sizes[:unit])
    whole = [(begin, begin + layout.unit_sizes[unit])]
    return list(itertools.accumulate((count(intersect(ranges, whole)) for ranges in layout.shards), initial=0))


SMALL = [
    ([5, 5], 2, 4),
    ([13, 0, 7, 30, 2], 3, 4),
    ([5, 5, 5, 5], 4, 2),
    ([1, 9], 2, 1),
    ([3, 40, 3], 5, 8),
    ([0, 6, 0], 4, 3),
]


@pytest.mark.parametrize(("sizes", "number", "chunk"), SMALL)
def test_each_interleaved_bound_makes_up_for_the_rounding_in_the_units_before(sizes, number, chunk):
    layout = cut(sizes, number, "interleaved", chunk)
    before = [0] * (number + 1)
    for unit, size in enumerate(sizes):
        ideal = [Fraction(bound * sum(sizes[: unit + 1]), number) - before[bound] for bound in range(1, number)]
        inner = itertools.accumulate((nearest(position, chunk, size) for position in ideal), max)
        assert bounds_in(layout, unit) == [0, *inner, size]
        before = [earlier + bound for earlier, bound in zip(before, bounds_in(layout, unit), strict=True)]


@pytest.mark.parametrize(("sizes", "number", "chunk"), SMALL)
def test_each_contiguous_bound_is_the_nearest_to_an_equal_share(sizes, number, chunk):
    layout = cut(sizes, number, "contiguous", chunk)
    for unit, size in enumerate(sizes):
        ideal = [bound * sum(sizes) // number - sum(sizes[:unit]) for bound in range(1, number)]
        inner = [size if position >= size else nearest(Fraction(position), chunk, size) for position in ideal]
        assert bounds_in(layout, unit) == [0, *inner, size]


def test_spans_are_positions_in_a_bucket_and_pieces_positions_in_a_shard():
    buckets = [((0, 2), (0, 2)), ((1, 3), (1, 2)), ((), (0,))]
    layout = cut([4, 6, 8, 2], 3, "contiguous", 1, buckets)
    assert layout.shards == (((0, 4), (10, 12)), ((4, 8),), ((8, 10), (12, 18), (18, 20)))
    assert [layout.spans(bucket) for bucket in range(2)] == [(((0, 6),), ((6, 12),)), (((0, 4),), ((4, 8),))]
    assert layout.pieces(0) == ((0, ((0, 6),)), (2, ()))
    assert layout.pieces(2) == ((0, ((2, 8),)), (1, ((0, 2), (8, 10))))
    assert (layout.kind, layout.chunk, layout.size(2)) == ("contiguous", 1, 10)


@pytest.mark.parametrize(
    "buckets",
    [
        [((0,), (0,))],
        [((0, 1), (0,)), ((1,), (1,))],
        [((1, 0), (0,))],
        [((0, 1), (1, 0))],
        [((0, 1), ())],
        [((0, 1), (-1, 0))],
        [((0, 1), (0, 1, 2))],
        [((0, 1), (0, 2))],
        [((0,), (0, 1))],
        [((0, 1, 2), (0,))],
    ],
)
def test_buckets_must_have_every_unit_once_and_members_that_exist(buckets):
    with pytest.raises(ValueError, match="every unit must be in exactly one bucket"):
        cut([4, 4], 2, buckets=buckets)


def test_positions_are_whole_numbers_however_large():
    for kind in ("interleaved", "contiguous"):
        layout = cut([2**55 + 3], 2, kind, 1)
        assert {type(position) for ranges in layout.shards for position in ranges[0]} == {int}
        assert layout.size(0) + layout.size(1) == 2**55 + 3
        assert abs(layout.size(0) - layout.size(1)) == 1


@pytest.mark.parametrize("kind", ["interleaved", "contiguous"])
def test_a_bucket_without_units_changes_no_shard(kind):
    assert cut([8], 2, kind, 4, buckets=[((), (0,)), ((0,), (0, 1))]).shards == (((0, 4),), ((4, 8),))
