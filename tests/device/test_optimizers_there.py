"""Optimizers keep the state of a shard on the device, and give the bits of the host."""

from functools import partial

import pretend
import pytest
import torch
from support.fake_group import FakeNetwork
from support.rules import decaying

from elaswave.base.device import CPU
from elaswave.base.device_copies import HostCopies
from elaswave.base.ranges import count
from elaswave.config import Numerics
from elaswave.engines.pipeline.optimizer.makers import OPTIMIZERS
from elaswave.engines.pipeline.shards.buckets import Buckets
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.state.zero import stepper
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.optimizer import DeviceOptimizer, ShardedOptimizer, make_shard
from elaswave.state.zero.parameter_table import ParameterUse, make_parameter_table
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.snapshots import ShardSnapshot, Snapshots
from elaswave.state.zero.stepper import Update

DEVICE = torch.device("pretend", 0)
SIZE, RANGES = 1215, ((5, 600), (613, 1209))
SOME = {
    "own adamw": partial(AdamW, weight_decay=0.1),
    "adamw": partial(torch.optim.AdamW, amsgrad=True),
    "adam": partial(torch.optim.Adam, foreach=True),
    "momentum": partial(torch.optim.SGD, momentum=0.9, nesterov=True),
    "rmsprop": partial(torch.optim.RMSprop, centered=True, momentum=0.5),
    "nadam": torch.optim.NAdam,
    "adagrad": torch.optim.Adagrad,
    **OPTIMIZERS,
}


@pytest.mark.parametrize("name", SOME)
def test_steps(name: str):
    rule = decaying(SOME[name], ((0, 300), (301, 650)), SIZE, lambda step: 1e-2 / step)
    there, here = (make_shard(rule, RANGES, device) for device in (DEVICE, CPU))
    assert isinstance(there, DeviceOptimizer)
    random = torch.Generator().manual_seed(1)
    weights = torch.randn(there.num_elements, generator=random)
    for one in (there, here):
        one.initialise([weights])
    before = pretend.counts()
    for number in range(6):
        gradient = torch.randn(there.num_elements, generator=random)
        for one, given in ((there, gradient.to(DEVICE)), (here, gradient.clone())):
            skipped = [(0, 300)] if number in (0, 2) else []  # a weight that lags from then on
            one.step(Update(version=number + 1, rows=[given], scale=0.7, skipped=skipped))
    assert pretend.counts().waits - before.waits <= 1 + 6  # for the first version and each gradient, of this test
    assert same(there, here)


@pytest.mark.parametrize("name", ["own adamw", "adamw"])
def test_a_snapshot_passes_through_the_device_in_blocks_while_the_host_goes_on(name: str, monkeypatch):
    monkeypatch.setattr(stepper, "DEVICE_BLOCK", 300)
    rule = decaying(SOME[name], ((0, 300), (301, 650)), SIZE, lambda step: 1e-2)
    owner = make_shard(rule, RANGES, DEVICE)
    owner.initialise([torch.randn(owner.num_elements)])
    snapshot = ShardSnapshot(RANGES, rule.schema.kinds, rule, DEVICE)
    snapshot.other_slot.raw.copy_(owner.state().raw)
    snapshot.accept(0, owner.state().scalars)
    for version in (1, 2):
        update = Update(version=version, rows=[torch.randn(owner.num_elements).to(DEVICE)], scale=0.7)
        owner.step(update)
        snapshot.expect(update, lambda _: None)[0].copy_(update.rows[0])
        before = pretend.counts().bytes_in
        with pretend.no_waits():
            snapshot.apply_update()
            assert pretend.counts().bytes_in - before <= 300 * 4 * (1 + len(rule.schema.kinds)) + 1000, "one block"
            for _ in range(version * 2 - 1):  # the first time, some are left for the reader
                snapshot.queue_blocks(1)
        assert snapshot.versions == (version,)
        assert torch.equal(snapshot.state(version).raw, owner.state(version).raw)


@pytest.mark.parametrize("room", [0, 400, SIZE])
def test_an_update_arrives_in_the_spent_sums_and_only_the_next_gradient_waits_for_its_copy(room: int, monkeypatch):
    """The device raises if a stream touches memory that another may still use."""
    monkeypatch.setattr(stepper, "DEVICE_BLOCK", 300)
    rule = decaying(AdamW, ((0, 300),), SIZE, lambda step: 1e-2)
    gradient = torch.randn(count(RANGES))
    make = lambda _: ShardSnapshot(RANGES, rule.schema.kinds, rule, DEVICE)  # noqa: E731
    snapshots = Snapshots(FakeNetwork(["a", "b"]).groups[0], layout_epoch=1, holders=[[1], [0]], make_snapshot=make)
    table = make_parameter_table([(ParameterUse("weight", (room,)),)], ["0"])
    sums = StageGradients(table, Numerics.FAST)
    sums.device = DEVICE
    sums.hold(Buckets(table, [(0,)]))
    update = Update(version=1, rows=[gradient.to(DEVICE)])

    def echo(sends, receives):
        receives[0][1].copy_(sends[0][1])

    with pretend.no_waits():
        arrived = snapshots.send_update_on_device(update, len(gradient), "ab", echo, sums.lend(), HostCopies(DEVICE))
        sums.take_back(arrived)
        sums.begin()
        sums.sums[0,].add(torch.ones(room, device=DEVICE))
    assert sums.sums[0,].source.tolist() == [1] * room
    snapshots.await_steps()
    assert torch.equal(snapshots.copies[1].update.rows[0], gradient)


def same(one: ShardedOptimizer, other: ShardedOptimizer) -> bool:
    mine, theirs = one.state(), other.state()
    assert mine.scalars == theirs.scalars
    assert MASTER in mine.tensors
    return all(torch.equal(mine.tensors[name], theirs.tensors[name]) for name in theirs.tensors)


def test_a_holder_passes_an_update_on_to_the_other_holder_on_its_host(monkeypatch):
    monkeypatch.setattr(stepper, "DEVICE_BLOCK", 300)
    rule = decaying(AdamW, ((0, 300),), SIZE, lambda step: 1e-2)
    own_gradient, arriving = torch.randn(2, count(RANGES))
    make = lambda _: ShardSnapshot(RANGES, rule.schema.kinds, rule, DEVICE)  # noqa: E731
    group = FakeNetwork(["a", "b", "c"]).groups[1]
    snapshots = Snapshots(group, layout_epoch=1, holders=[[1, 2], [0], [0]], make_snapshot=make)
    blocks = iter(arriving.split(300))
    sent = {0: [], 2: []}

    def shift(sends, receives):
        for peer, block in sends:
            sent[peer].append(block.cpu())
        for _, block in receives:
            block.copy_(next(blocks))

    update = Update(version=1, rows=[own_gradient.to(DEVICE)])
    snapshots.send_update_on_device(update, len(arriving), "xyy", shift, lambda _: None, HostCopies(DEVICE))
    snapshots.await_steps()
    assert torch.equal(torch.cat(sent[0]), own_gradient)
    assert torch.equal(torch.cat(sent[2]), arriving)
    assert torch.equal(snapshots.copies[0].update.rows[0], arriving)
