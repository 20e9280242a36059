"""Who holds copies of whose rows, how these are digested, and who is taken to have stepped wrongly."""

import random

import pytest
import torch

from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.optimizers.peer_shards import StepDigests, outvoted
from elaswave.engines.sharded.snapshots.copy_routes import copy_routes
from elaswave.engines.sharded.snapshots.flat_shards import buffer_bytes
from elaswave.engines.sharded.snapshots.resharding import layout
from elaswave.engines.sharded.snapshots.snapshot import ShardVersion, whole_digest_of
from elaswave.state.placeholders import ShardedLeaf


@pytest.mark.parametrize(
    "grid",
    [Grid(1, 1), Grid(1, 2), Grid(1, 5), Grid(2, 2), Grid(2, 3, 2), Grid(4, 2), Grid(3), Grid(1, 1, 4), Grid(1, 2, 2)],
)
@pytest.mark.parametrize("copies", [0, 1, 2])
def test_enough_workers_have_each_shard_and_none_gets_one_twice(grid: Grid, copies: int):
    routes = copy_routes(("host",) * grid.size, copies, grid)
    held = [(rank, grid.part_of(rank)) for rank in range(grid.size)]
    held += [(holder, grid.part_of(owner)) for owner, holder in routes]
    assert len({*held}) == len(held)
    groups = grid.size // grid.partners
    for part in range(grid.num_parts):
        assert sum(its_part == part for _, its_part in held) >= min(copies + 1, groups + grid.partners - 1)
        assert len({rank // grid.partners for rank, its_part in held if its_part == part}) >= min(copies + 1, groups)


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


def digest_in(grid: Grid, leaves: tuple[ShardedLeaf, ...], state: torch.Tensor, *, is_flat: bool) -> int | None:
    snapshot = ShardVersion(step=1, cut=0, grid=grid, own_part=0, unsharded={}, leaves=leaves, shards={}, frozen={})
    digests = []
    for part in map(grid.part_of, range(grid.size)):
        pieces = [state[start:stop].clone() for start, stop in snapshot.layout.ranges(part)]
        digests.append(snapshot.start_digest(part, [torch.cat([state[:0], *pieces])] if is_flat else pieces).total)
    return whole_digest_of(digests, grid)


@pytest.mark.parametrize("seed", range(12))
def test_a_state_has_one_digest_however_it_is_cut_and_no_other_state_has_it(seed: int):
    draw = random.Random(seed)
    dtypes = [torch.float64, torch.float32, torch.bfloat16, torch.uint8][: 1 + seed % 4]
    leaves = tuple(ShardedLeaf((draw.randint(1, 9), draw.randint(1, 9999)), draw.choice(dtypes)) for _ in range(6))
    state = torch.frombuffer(bytearray(draw.randbytes(sum(leaf.num_bytes for leaf in leaves))), dtype=torch.uint8)
    grids = Grid(1, 1), Grid(1, 3), Grid(2, 4), Grid(1, 11)
    (digest,) = {digest_in(grid, leaves, state, is_flat=is_flat) for grid in grids for is_flat in (False, True)}
    state[draw.randrange(len(state))] ^= 1 << draw.randrange(8)
    assert digest_in(draw.choice(grids), leaves, state, is_flat=True) not in (digest, None)


@pytest.mark.parametrize("workers", range(1, 17))
def test_the_buffers_of_a_node_take_at_most_28_bytes_a_parameter_and_large_jobs_keep_them(workers: int):
    leaves = 3 * (ShardedLeaf((4096, 100), torch.float32),)
    assert 2 * workers * buffer_bytes(leaves, workers) <= 28 * 4096 * 100
    assert buffer_bytes(leaves, workers) >= layout(leaves, Grid(1, workers - (workers >= 8))).size(0)
