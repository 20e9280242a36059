"""Ranges have in common what their sets of numbers have."""

from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.ranges import intersect


@given(
    st.lists(st.tuples(st.integers(0, 50), st.integers(1, 9)), max_size=8),
    st.lists(st.tuples(st.integers(0, 50), st.integers(1, 9)), max_size=8),
)
def test_intersection_is_that_of_the_element_sets(a, b):
    first, second = _disjoint(a), _disjoint(b)
    common = intersect(first, second)
    members = sorted(i for start, stop in common for i in range(start, stop))
    assert members == sorted(_elements(first) & _elements(second))


def _disjoint(steps: list[tuple[int, int]]) -> list[tuple[int, int]]:
    ranges, at = [], 0
    for gap, size in steps:
        ranges.append((at + gap, at + gap + size))
        at += gap + size
    return ranges


def _elements(ranges: list[tuple[int, int]]) -> set[int]:
    return {i for start, stop in ranges for i in range(start, stop)}
