"""Optimizers keep the state of a shard on the device, and give the bits of the host."""

from functools import partial

import pretend
import pytest
import torch
from support.rules import decaying

from elaswave.base.device import CPU
from elaswave.engines.pipeline.build import OPTIMIZERS
from elaswave.state.zero import stepper
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.optimizer import DeviceOptimizer, ShardedOptimizer, make_shard
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.snapshots import ShardSnapshot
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
        one.initialise(weights)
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
    owner.initialise(torch.randn(owner.num_elements))
    snapshot = ShardSnapshot(RANGES, rule.schema.kinds, rule, DEVICE)
    snapshot.other_slot.raw.copy_(owner.state().raw)
    snapshot.accept(0, owner.state().scalars)
    for version in (1, 2):
        update = Update(version=version, rows=[torch.randn(owner.num_elements).to(DEVICE)], scale=0.7)
        owner.step(update)
        snapshot.expect(update, lambda _: None)[0].copy_(update.rows[0])
        with pretend.no_waits():
            snapshot.apply_update()
        assert torch.equal(snapshot.state(version).raw, owner.state(version).raw)


def same(one: ShardedOptimizer, other: ShardedOptimizer) -> bool:
    mine, theirs = one.state(), other.state()
    assert mine.scalars == theirs.scalars
    assert MASTER in mine.tensors
    return all(torch.equal(mine.tensors[name], theirs.tensors[name]) for name in theirs.tensors)
