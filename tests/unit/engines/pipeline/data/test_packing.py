"""Rows are packed as by first fit decreasing."""

import numpy as np
import pytest

from elaswave.engines.pipeline.data.packing import pack


@pytest.mark.parametrize(("longest", "count"), [(1, 7), (5, 300), (40, 300), (64, 1), (64, 300)])
def test_each_row_is_packed_once_and_the_samples_are_those_of_first_fit(longest, count):
    lengths = np.random.default_rng(0).integers(1, longest + 1, count)
    expected = []
    for length in sorted(lengths, reverse=True):
        sample = next((sample for sample in expected if sum(sample) + length <= 64), None)
        expected.append([length]) if sample is None else sample.append(length)
    order, ends = pack(lengths, 64)
    assert sorted(order) == list(range(count))
    assert [list(sample) for sample in np.split(lengths[order], ends[:-1])] == expected
