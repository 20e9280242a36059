"""Buckets: units are cut over their own members only, and what moves between buckets disturbs nothing else."""

import itertools
import json

import numpy as np
import torch
from hypothesis import assume, given
from hypothesis import strategies as st
from support.cuts import SIZES, any_layout, elements, layouts, square_sum_limbs

from elaswave.base.ranges import Ranges, count, intersect, join
from elaswave.config import ZeroLayout
from elaswave.state.numerics.norm import norm_from_limbs
from elaswave.state.zero.interleaved_layout import Layout, cut


def ranges_of(layout: Layout, bucket: int) -> Ranges:
    """Global (start, stop) ranges of a bucket in its local order."""
    offsets = [0, *itertools.accumulate(layout.unit_sizes)]
    return join((offsets[unit], offsets[unit + 1]) for unit in layout.buckets[bucket][0])


def size_of(layout: Layout, bucket: int) -> int:
    return count(ranges_of(layout, bucket))


@given(any_layout)
def test_every_element_belongs_to_exactly_one_member_of_its_bucket(layout):
    owned = [elements(layout.ranges(shard)) for shard in range(layout.num_shards)]
    assert sorted(np.concatenate(owned)) == list(range(layout.num_elements))
    for bucket, (_, members) in enumerate(layout.buckets):
        spread = [count(intersect(join(ranges), ranges_of(layout, bucket))) for ranges in layout.shards]
        assert sum(spread[member] for member in members) == sum(spread) == size_of(layout, bucket)


@given(any_layout)
def test_ranges_ascend_and_are_whole_chunks_inside_one_unit(layout):
    ends = list(itertools.accumulate(layout.unit_sizes))
    for ranges in layout.shards:
        assert list(ranges) == sorted(ranges)
        for start, stop in ranges:
            unit = next(i for i, end in enumerate(ends) if start < end)
            begin = ends[unit] - layout.unit_sizes[unit]
            assert (start - begin) % layout.chunk == 0
            assert stop == ends[unit] or (stop < ends[unit] and (stop - begin) % layout.chunk == 0)


@given(any_layout)
def test_a_bucket_can_be_reduced_into_shards_and_gathered_from_them(layout):
    flat = np.arange(layout.num_elements)
    shards = [np.full(layout.size(shard), -1) for shard in range(layout.num_shards)]
    gathered = np.full(layout.num_elements, -1)
    for bucket, (_, members) in enumerate(layout.buckets):
        whole = flat[elements(ranges_of(layout, bucket))]
        assert len(whole) == size_of(layout, bucket)
        spans = layout.spans(bucket)
        assert sorted(np.concatenate([elements(span) for span in spans])) == list(range(len(whole)))
        copy = np.full(len(whole), -1)
        for member, span in zip(members, spans, strict=True):
            part, room = whole[elements(span)], elements(dict(layout.pieces(member))[bucket])
            shards[member][room] = part
            copy[elements(span)] = shards[member][room]
        gathered[elements(ranges_of(layout, bucket))] = copy
    assert (gathered == flat).all()
    for shard, found in enumerate(shards):
        assert (found == elements(layout.ranges(shard))).all()
        taking_part = [bucket for bucket, (_, members) in enumerate(layout.buckets) if shard in members]
        assert [bucket for bucket, _ in layout.pieces(shard)] == taking_part


@given(any_layout)
def test_adjacent_spans_and_pieces_are_merged(layout):
    found = [span for bucket in range(len(layout.buckets)) for span in layout.spans(bucket)]
    found += [ranges for shard in range(layout.num_shards) for _, ranges in layout.pieces(shard)]
    assert all(a[1] < b[0] for ranges in found for a, b in itertools.pairwise(ranges))


def test_one_bucket_of_everything_is_the_default():
    sizes = [1000, 0, 700]
    for kind in ZeroLayout:
        assert cut(sizes, 3, kind, 64) == cut(sizes, 3, kind, 64, [((0, 1, 2), (0, 1, 2))])


def test_a_contiguous_bucket_is_one_span_and_one_piece_per_member():
    layout = cut([1000] * 6, 4, "contiguous", 10, [((0, 1, 2), (0, 2)), ((3, 4, 5), (1, 3))])
    assert layout.spans(1) == (((0, 1500),), ((1500, 3000),))
    assert layout.pieces(3) == ((1, ((0, 1500),)),)


@given(any_layout)
def test_contiguous_buckets_are_balanced(layout):
    assume(layout.kind is ZeroLayout.CONTIGUOUS)
    for bucket, (_, members) in enumerate(layout.buckets):
        mean = size_of(layout, bucket) / len(members)
        assert all(abs(count(span) - mean) < 2 * layout.chunk for span in layout.spans(bucket))


@given(any_layout)
def test_interleaved_buckets_are_balanced_per_run_of_units(layout):
    assume(layout.kind is ZeroLayout.INTERLEAVED)
    for bucket, (units, members) in enumerate(layout.buckets):
        mean = size_of(layout, bucket) / len(members)
        stretches = 1 + sum(b - a > 1 for a, b in itertools.pairwise(units))
        assert all(abs(count(span) - mean) < 4 * stretches * layout.chunk for span in layout.spans(bucket))


def test_a_layout_travels_as_json():
    layout = cut([300, 20, 77], 3, "interleaved", 8, [((0, 2), (0, 1)), ((1,), (2,))])
    told = json.loads(json.dumps([layout.unit_sizes, layout.num_shards, layout.kind, layout.chunk, layout.buckets]))
    assert cut(*told) == layout
    assert hash(cut(*told)) == hash(layout)


def test_a_member_may_be_in_no_bucket_and_a_bucket_without_elements():
    layout = cut([512, 0], 3, "interleaved", 64, [((0,), (1,)), ((1,), (0,))])
    assert layout.shards == ((), ((0, 512),), ())
    assert (layout.pieces(0), layout.pieces(2)) == (((1, ()),), ())
    assert layout.spans(1) == ((),)
    assert ranges_of(layout, 1) == ()


@given(st.data())
def test_the_sum_of_squares_does_not_depend_on_buckets(data):
    layout = data.draw(layouts(data.draw(SIZES), 256))
    flat = torch.randn(layout.num_elements, generator=torch.Generator().manual_seed(1))
    whole = square_sum_limbs(flat, cut(layout.unit_sizes, 1).ranges(0))
    parts = [
        square_sum_limbs(torch.cat([flat[a:b] for a, b in ranges] or [flat[:0]]), ranges) for ranges in layout.shards
    ]
    assert norm_from_limbs([sum(limb) for limb in zip(*parts, strict=True)]) == norm_from_limbs(whole)
