"""With replicas, gradients are summed among the shards and then among the replicas, in buffers that don't grow."""

from types import SimpleNamespace

import pytest
import torch
from support.ranks import Rank, start
from torch.utils._python_dispatch import TorchDispatchMode

from elaswave.config import Numerics
from elaswave.core.recheck.verdict import wrong_shares
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.sums import Columns, ShardedSums
from elaswave.links.group import Group, GroupSpec

WIDTH = 101
BATCHES = 2


def gradients_of(rank, batch, grid):
    return torch.randn(grid.shards, WIDTH, generator=torch.Generator().manual_seed(BATCHES * rank + batch))


def sum_up(me: Rank, grid, faulty):
    """`faulty`: the rank of a worker that adds wrongly, and along which axis."""
    world = me.enter()
    along = {axis: grid.ranks_along(axis, me.rank) for axis in ("shards", "replicas")}
    groups = {axis: GroupSpec(tuple(world.members[rank] for rank in ranks)) for axis, ranks in along.items()}
    me.mesh.regroup({"world": world.spec, **groups})
    sizes = []
    reduce_scatter = Group.reduce_scatter

    def watched(group, addends, out):
        sizes.append(addends.numel())
        reduce_scatter(group, addends, out)
        out[0] += (me.rank, group.name) == faulty

    def carry(device, work, axis):
        work(me.mesh.group(axis))
        return True

    Group.reduce_scatter = watched
    parameter = torch.nn.Parameter(torch.zeros(WIDTH))
    part = SimpleNamespace(sharded_param=parameter, _unsharded_param=parameter)
    sums = ShardedSums(Numerics.EXACT, [part], [0], carry, lambda: grid, lambda: 1.0, lambda: True)
    sums._columns_of = lambda *_: [Columns(0, 0, WIDTH)]
    for batch in range(BATCHES):
        sums.add(None, gradients_of(me.rank, batch, grid))
    return sums._totals[0].tolist(), max(sizes), sums.reduce_audited(world, 1.0)


def run(grid, faulty=None):
    with start(grid.size, lambda me: sum_up(me, grid, faulty)) as ranks:
        ranks.view(range(grid.size))
        totals, sizes, digests = zip(*map(ranks.result, range(grid.size)), strict=True)
    return totals, max(sizes), wrong_shares(*zip(*digests, strict=True))


@pytest.mark.parametrize("grid", [Grid(1, 3), Grid(2, 3), Grid(5, 2), Grid(3, 1), Grid(2, 2, 2)], ids=str)
def test_every_replica_has_the_exact_sums_of_its_rows(grid):
    totals, largest_buffer, suspects = run(grid)
    for rank, total in enumerate(totals):
        peers = grid.ranks_along("replicas shards", rank)
        gradients = torch.stack([gradients_of(peer, batch, grid) for peer in peers for batch in range(BATCHES)])
        assert total == (gradients.double() * 2**44).round().long().sum(0)[grid.coordinates(rank)[1]].tolist()
    assert largest_buffer < grid.shards * WIDTH + grid.replicas
    assert not suspects


def test_rounding_on_a_device_takes_no_more_operations_with_more_shards():
    class Counting(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            self.count += 1
            return function(*args, **(kwargs or {}))

    def count_operations(shards):
        parameter = torch.nn.Parameter(torch.zeros(WIDTH))
        part = SimpleNamespace(sharded_param=parameter, _unsharded_param=parameter)
        sums = ShardedSums(Numerics.EXACT, [part], [0], None, None, None, None)
        sums._magnitudes = SimpleNamespace(add=lambda *_: None)
        with Counting() as counting:
            sums._rounded(torch.empty(shards, WIDTH, device="meta"), [Columns(0, 0, WIDTH)], torch.int64, 0)
        return counting.count

    assert count_operations(1024) == count_operations(64)


@pytest.mark.parametrize("axis", ["shards", "replicas"])
def test_an_audit_names_the_one_worker_that_has_added_wrongly(axis):
    assert run(Grid(3, 2), faulty=(3, axis))[2] == [3]
