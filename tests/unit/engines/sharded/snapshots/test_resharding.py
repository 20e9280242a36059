"""Each worker plans only its own transfers, and together they give every worker the local shard that torch would."""

import random

import pytest
import torch
from support.fake_group import FakeNetwork

from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.snapshots import resharding
from elaswave.engines.sharded.snapshots.resharding import layout, transfers_of
from elaswave.state.placeholders import ShardedTensorInfo
from elaswave.state.zero.remap import NO_TARGET, Part, Remap


@pytest.mark.parametrize("seed", range(60))
def test_the_plans_of_all_workers_fit_together(seed):
    draw = random.Random(seed)
    mp_size = draw.randint(1, 2)
    old, new = Grid(1, draw.randint(1, 9), mp_size), Grid(draw.randint(1, 3), draw.randint(1, 9), mp_size)
    infos = tuple(ShardedTensorInfo((draw.randint(0, 30), draw.randint(0, 3)), torch.uint8, mp_size) for _ in range(5))
    generator = torch.Generator().manual_seed(seed)
    tensors = [torch.randint(1, 256, (mp_size, *info.shape), generator=generator).byte() for info in infos]

    def shard(grid, rank):
        _, index, mp_rank = grid.coordinates(rank)
        chunks = [chunk for tensor in tensors for chunk in tensor[mp_rank].chunk(grid.shards)[index : index + 1]]
        data = torch.cat([torch.empty(0, dtype=torch.uint8), *map(torch.flatten, chunks)])
        return Part(ranges=layout(infos, grid).ranges(grid.shard_id_of(rank)), tensors={"": data})

    ids = [f"worker {rank}" for rank in range(new.size)]
    holders = [draw.sample(ids, draw.randint(1, min(3, len(ids)))) for _ in range(old.replica_size)]
    receivers = {rank: worker_id for rank, worker_id in enumerate(ids) if draw.random() < 0.8}
    targets = {rank: shard(new, rank) for rank in receivers}
    for target in targets.values():
        target.tensors[""].zero_()
    remaps = []
    for worker_id, group in zip(ids, FakeNetwork(ids).groups, strict=True):
        sources = {part: shard(old, part) for part, its_holders in enumerate(holders) if worker_id in its_holders}
        plan = transfers_of(worker_id, infos, holders, new, receivers)
        assert not any(move.shard in sources for move in plan if move.source != worker_id)
        remaps.append(Remap(group, plan, sources, targets.get(group.rank, NO_TARGET), kinds={"": torch.uint8}).start())
    for remap in remaps:
        remap.finish()
    for rank, target in targets.items():
        assert torch.equal(target.tensors[""], shard(new, rank).tensors[""])


def test_a_plan_looks_at_no_more_shards_in_a_larger_job(monkeypatch):
    infos = (ShardedTensorInfo((4096, 8), torch.float32), ShardedTensorInfo((14336, 8), torch.float32))
    calls = []
    shard_rows = resharding.shard_rows
    monkeypatch.setattr(resharding, "shard_rows", lambda *arguments: calls.append(size) or shard_rows(*arguments))
    for size in (8, 1024):
        holders = [[str(part), str((part + 1) % size)] for part in range(size)]
        layout.__wrapped__(infos, Grid(1, size - 1)).ranges(3)
        transfers_of("3", infos, holders, Grid(1, size - 1), {rank: str(rank) for rank in range(size - 1)})
    assert 0 < calls.count(1024) <= calls.count(8)
