"""Who holds copies of whose rows, what is sent to them, and who is taken to have stepped wrongly."""

import pytest
import torch

from elaswave.base.device import CPU
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.neighbours import SEGMENTS, segments_of, stale_ranges
from elaswave.engines.sharded.shards import CopyRoute, ShardRows, copy_routes, layout
from elaswave.engines.sharded.twins import StepDigests, outvoted
from elaswave.state.states import ShardedLeaf


@pytest.mark.parametrize("grid", [Grid(1, 1), Grid(1, 2), Grid(1, 5), Grid(2, 2), Grid(2, 3, 2), Grid(4, 2), Grid(3)])
@pytest.mark.parametrize("copies", [0, 1, 2])
def test_enough_workers_have_each_shard_and_none_gets_one_twice(grid: Grid, copies: int):
    routes = copy_routes(("host",) * grid.size, copies, grid)
    held = [(rank, grid.part_of(rank)) for rank in range(grid.size)]
    held += [(holder, grid.part_of(owner)) for owner, holder in routes]
    assert len({*held}) == len(held)
    for part in range(grid.num_parts):
        assert sum(its_part == part for _, its_part in held) >= min(copies + 1, grid.size // grid.partners)


@pytest.mark.parametrize("num_bytes", [0, 1, 512, 513, 8192, 8193, 10**10 + 3])
def test_segments_cover_a_shard(num_bytes: int):
    segments = segments_of(num_bytes)
    assert len(segments) <= SEGMENTS
    assert [0, *(stop for _, stop in segments)] == [*(start for start, _ in segments), num_bytes]


def test_only_what_differs_is_sent():
    of_owner = {"digests": {"0": [1, 2, 3, 4]}}
    holders = [{"digests": {"0": [1, 2, 3, 4]}}, {"digests": {"0": [0, 0, 3, 0]}}, {"digests": {}}]
    stale = stale_ranges([of_owner, *holders], [CopyRoute(0, holder) for holder in (1, 2, 3)], [2000])
    assert stale == {CopyRoute(0, 2): ((0, 1024), (1536, 2000)), CopyRoute(0, 3): ((0, 2000),)}


@pytest.mark.parametrize(
    ("inputs", "outputs", "wrong"),
    [
        ("aaa", "xxx", set()),
        ("aaa", "yxx", {0}),
        ("aa", "xy", {0, 1}),
        ("aaa", "xyz", {0, 1, 2}),
        ("baa", "yxx", set()),
    ],
)
def test_a_worker_is_outvoted_by_others_with_the_same_inputs(inputs: str, outputs: str, wrong: set[int]):
    assert (
        outvoted([[StepDigests(0, 0, ord(given), ord(got))] for given, got in zip(inputs, outputs, strict=True)])
        == wrong
    )


@pytest.mark.parametrize("rank", range(3))
def test_rows_get_into_their_shard_wherever_they_lie(rank: int):
    leaves = ShardedLeaf((7,), torch.bfloat16), ShardedLeaf((2, 3), torch.float32), ShardedLeaf((5,), torch.bfloat16)
    rows = ShardRows.empty(leaves, Grid(1, 3), rank, CPU)
    assert len(rows.shard) == layout(leaves, Grid(1, 3)).size(rank)
    for number in range(len(leaves)):
        rows.store(number, rows[number].fill_(number + 1))
    rows.store(0, torch.zeros(100))
    assert all(rows.copy_of(number).eq(number + 1).all() for number in range(len(leaves)))
