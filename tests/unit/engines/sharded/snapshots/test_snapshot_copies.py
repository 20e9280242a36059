"""Who holds copies of whose shards, how these are digested, and who is taken to have stepped wrongly."""

import random

import pytest
import torch

from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.optimizers.peer_shards import StepDigests, outvoted
from elaswave.engines.sharded.snapshots.copy_routes import copy_routes
from elaswave.engines.sharded.snapshots.flat_shards import buffer_bytes
from elaswave.engines.sharded.snapshots.resharding import layout
from elaswave.engines.sharded.snapshots.snapshot import Snapshot, full_digest_of
from elaswave.state.placeholders import ShardedTensorInfo


@pytest.mark.parametrize(
    "grid",
    [Grid(1, 1), Grid(1, 2), Grid(1, 5), Grid(2, 2), Grid(2, 3, 2), Grid(4, 2), Grid(3), Grid(1, 1, 4), Grid(1, 2, 2)],
)
@pytest.mark.parametrize("copies", [0, 1, 2])
def test_enough_workers_have_each_shard_and_none_gets_one_twice(grid: Grid, copies: int):
    routes = copy_routes(("host",) * grid.size, copies, grid)
    held = [(rank, grid.shard_id_of(rank)) for rank in range(grid.size)]
    held += [(holder, grid.shard_id_of(owner)) for owner, holder in routes]
    assert len({*held}) == len(held)
    groups = grid.size // grid.mp_size
    for shard_id in range(grid.replica_size):
        assert sum(held_id == shard_id for _, held_id in held) >= min(copies + 1, groups + grid.mp_size - 1)
        assert len({rank // grid.mp_size for rank, held_id in held if held_id == shard_id}) >= min(copies + 1, groups)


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


def digest_in(grid: Grid, infos: tuple[ShardedTensorInfo, ...], state: torch.Tensor, *, is_flat: bool) -> int | None:
    fields = {"step": 1, "layout_epoch": 0, "own_shard_id": 0, "common_state": {}, "shards": {}, "frozen": {}}
    snapshot = Snapshot(grid=grid, tensor_infos=infos, **fields)
    digests = []
    for shard_id in map(grid.shard_id_of, range(grid.size)):
        pieces = [state[start:stop].clone() for start, stop in snapshot.layout.ranges(shard_id)]
        digests.append(snapshot.start_digest(shard_id, [torch.cat([state[:0], *pieces])] if is_flat else pieces).total)
    return full_digest_of(digests, grid)


@pytest.mark.parametrize("seed", range(12))
def test_a_state_has_one_digest_however_it_is_sharded_and_no_other_state_has_it(seed: int):
    draw = random.Random(seed)
    dtypes = [torch.float64, torch.float32, torch.bfloat16, torch.uint8][: 1 + seed % 4]
    infos = tuple(ShardedTensorInfo((draw.randint(1, 9), draw.randint(1, 9999)), draw.choice(dtypes)) for _ in range(6))
    state = torch.frombuffer(bytearray(draw.randbytes(sum(info.num_bytes for info in infos))), dtype=torch.uint8)
    grids = Grid(1, 1), Grid(1, 3), Grid(2, 4), Grid(1, 11)
    (digest,) = {digest_in(grid, infos, state, is_flat=is_flat) for grid in grids for is_flat in (False, True)}
    state[draw.randrange(len(state))] ^= 1 << draw.randrange(8)
    assert digest_in(draw.choice(grids), infos, state, is_flat=True) not in (digest, None)


@pytest.mark.parametrize("workers", range(1, 17))
def test_the_buffers_of_a_node_take_at_most_28_bytes_a_parameter_and_large_jobs_keep_them(workers: int):
    infos = 3 * (ShardedTensorInfo((4096, 100), torch.float32),)
    assert 2 * workers * buffer_bytes(infos, workers) <= 28 * 4096 * 100
    assert buffer_bytes(infos, workers) >= layout(infos, Grid(1, workers - (workers >= 8))).size(0)
