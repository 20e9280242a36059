"""With replicas, gradients are summed among the shards and then among the replicas, in buffers that don't grow."""

from types import SimpleNamespace

import pytest
import torch
from support.ranks import Rank, start
from torch.utils._python_dispatch import TorchDispatchMode

from elaswave.base.device_copies import finish_reads
from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.group import Group
from elaswave.config import Numerics
from elaswave.core.recheck.verdict import wrong_shares
from elaswave.engines.sharded.gradients.sharded_sums import ParamSlice, ShardedSums
from elaswave.engines.sharded.grid import Grid

WIDTH = 101
BATCHES = 2


def gradients_of(rank, batch, grid):
    return torch.randn(grid.shards, WIDTH, generator=torch.Generator().manual_seed(BATCHES * rank + batch))


def enter_grid(me: Rank, grid):
    """Returns the group of all, and what carries operations along an axis."""
    world = me.enter()
    along = {axis: grid.ranks_along(axis, me.rank) for axis in ("shards", "replicas")}
    groups = {axis: GroupSpec(tuple(world.members[rank] for rank in ranks)) for axis, ranks in along.items()}
    me.communicator.regroup({"world": world.spec, **groups})

    def run(device, work, axis):
        work(me.communicator.group(axis))
        return True

    return world, run


def sum_up(me: Rank, grid, faulty):
    """`faulty`: the rank of a worker that adds wrongly, and along which axis."""
    world, run = enter_grid(me, grid)
    sizes = []
    reduce_scatter = Group.reduce_scatter

    def watched(group, addends, out):
        sizes.append(addends.numel())
        reduce_scatter(group, addends, out)
        out[0] += (me.rank, group.name) == faulty

    Group.reduce_scatter = watched
    parameter = torch.nn.Parameter(torch.zeros(WIDTH))
    fsdp_param = SimpleNamespace(sharded_param=parameter, _unsharded_param=parameter)
    sums = ShardedSums(Numerics.EXACT, [fsdp_param], [0], run, lambda: grid, lambda: 1.0, lambda: True, None)
    sums._param_slices_of = lambda *_: [ParamSlice(0, 0, WIDTH)]
    for batch in range(BATCHES):
        sums.add(None, gradients_of(me.rank, batch, grid))
    return sums._totals[0].tolist(), max(sizes), sums.reduce_audited(world, 1.0)


def run(grid, faulty=None):
    with start(grid.size, lambda me: sum_up(me, grid, faulty)) as ranks:
        ranks.view(range(grid.size))
        totals, sizes, digests = zip(*map(ranks.result, range(grid.size)), strict=True)
    return totals, max(sizes), wrong_shares(*zip(*digests, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("grid", [Grid(1, 3), Grid(2, 3), Grid(5, 2), Grid(3, 1), Grid(2, 2, 2)], ids=str)
def test_every_replica_has_the_exact_sums_of_its_local_shard(grid):
    totals, largest_buffer, suspects = run(grid)
    for rank, total in enumerate(totals):
        peers = grid.ranks_along("replicas shards", rank)
        gradients = torch.stack([gradients_of(peer, batch, grid) for peer in peers for batch in range(BATCHES)])
        assert total == (gradients.double() * 2**44).round().long().sum(0)[grid.coordinates(rank)[1]].tolist()
    assert largest_buffer < grid.shards * WIDTH + grid.replicas
    assert not suspects


def sum_both_ways(me: Rank, grid, dtype):
    """Batches have unequal weights. The first worker's last one counts as nothing, and has no numbers."""
    _, run = enter_grid(me, grid)
    parameters = [torch.nn.Parameter(torch.zeros(size)) for size in (40, 0, 50)]
    fsdp_params = [SimpleNamespace(sharded_param=parameter, _unsharded_param=parameter) for parameter in parameters]
    batches = [(gradients_of(me.rank, batch, grid), 1.0 + 0.3 * me.rank * batch) for batch in range(BATCHES)]
    batches.append((batches[0][0] * 3, 0.7) if me.rank else (torch.full((grid.shards, WIDTH), torch.nan), None))
    results = []
    for receiver_rounds in (False, True):
        sums = ShardedSums(Numerics.EXACT, fsdp_params, [0, 0, -3], run, lambda: grid, None, lambda: False, None)
        sums._param_slices_of = lambda *_: [ParamSlice(0, 0, 40), ParamSlice(1, 40, 40), ParamSlice(2, 51, WIDTH)]
        sums._does_receiver_round = lambda _, answer=receiver_rounds: answer
        for gradients, weight in batches:
            sums._weight = lambda weight=weight: weight
            sums.add(None, gradients.to(dtype))
        finish_reads(sums.pending_reads())
        results.append(([total.tolist() for total in sums._totals.values()], sums.largest))
    return results


@pytest.mark.parametrize(
    ("grid", "dtype"),
    [(Grid(1, 3), torch.bfloat16), (Grid(2, 2), torch.float32), (Grid(1, 2, 2), torch.float64)],
    ids=str,
)
def test_the_receiver_rounds_to_the_bits_of_the_sender(grid, dtype):
    with start(grid.size, lambda me: sum_both_ways(me, grid, dtype)) as ranks:
        ranks.view(range(grid.size))
        by_senders, by_receivers = zip(*map(ranks.result, range(grid.size)), strict=True)
    assert [totals for totals, _ in by_receivers] == [totals for totals, _ in by_senders]
    largest = [torch.tensor([of_rank for _, of_rank in way]).amax(0).tolist() for way in (by_senders, by_receivers)]
    assert largest[0] == largest[1]
    assert 0 < largest[0][0] < 100


def test_rounding_on_a_device_takes_no_more_operations_with_more_shards():
    class Counting(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            self.count += 1
            return function(*args, **(kwargs or {}))

    def count_operations(shards):
        parameter = torch.nn.Parameter(torch.zeros(WIDTH))
        fsdp_param = SimpleNamespace(sharded_param=parameter, _unsharded_param=parameter)
        sums = ShardedSums(Numerics.EXACT, [fsdp_param], [0], None, Grid, None, None, None)
        sums._magnitudes = SimpleNamespace(add=lambda *_: None)
        with Counting() as counting:
            sums._to_fixed_point(torch.empty(shards, WIDTH, device="meta"), [ParamSlice(0, 0, WIDTH)], torch.int64, 0)
        return counting.count

    assert count_operations(1024) == count_operations(64)


@pytest.mark.parametrize("axis", ["shards", "replicas"])
def test_an_audit_names_the_one_worker_that_has_added_wrongly(axis):
    assert run(Grid(3, 2), faulty=(3, axis))[2] == [3]
