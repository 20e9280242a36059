"""How a snapshot is cut into chunks, and when each is queued."""

from itertools import pairwise

import pytest

from elaswave.engines.sharded.snapshots.async_copy import ALIGNMENT, CHUNKS_MAX, chunk_bytes_for, chunks_of
from elaswave.engines.sharded.snapshots.overlap import chunks_due


@pytest.mark.parametrize("size", [1, 3, 7, 12, 100])
def test_chunks_have_each_word_of_a_shard_once_and_in_order(size: int):
    ranges = (10, 17), (40, 41), (41, 45), (90, 102)
    chunks = chunks_of(ranges, size)
    slices = [part for chunk in chunks for part in chunk]
    positions = [part.position + offset for part in slices for offset in range(part.stop - part.start)]
    assert positions == [position for start, stop in ranges for position in range(start, stop)]
    assert all(ranges[part.tensor_index][0] + part.start == part.position for part in slices)
    assert {sum(part.stop - part.start for part in chunk) for chunk in chunks[:-1]} <= {size}


@pytest.mark.parametrize("shard_bytes", [1, 3_000_001, 700 << 20, (10 << 30) + 5])
def test_a_shard_has_few_chunks_which_end_between_words(shard_bytes: int):
    size = chunk_bytes_for(shard_bytes)
    assert size % ALIGNMENT == 0
    assert shard_bytes <= CHUNKS_MAX * size


def test_the_staging_buffers_of_a_large_shard_take_a_twentieth_of_it_at_most():
    assert 4 * chunk_bytes_for(10 << 30) <= (10 << 30) / 20


def test_chunks_are_spread_over_a_step_and_all_are_queued_before_its_end():
    due = [chunks_due(96, passed, 400) for passed in range(401)]
    assert (due[0], due[360]) == (0, 96)
    assert {later - earlier for earlier, later in pairwise(due)} == {0, 1}


def test_without_a_measured_batch_all_chunks_follow_the_first_collective():
    assert chunks_due(96, 1, 0) == 96
