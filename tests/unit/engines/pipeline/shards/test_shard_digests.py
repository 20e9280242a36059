"""One pass over a step's state gives the digests of the shard before and after it."""

import functools

import pytest
import torch
from support.rules import decaying, rule_of

from elaswave.base.ranges import Range
from elaswave.engines.pipeline.shards.local_shards import StepDigests, digest_part
from elaswave.state.numerics.digests import BLOCK, combine, digest
from elaswave.state.zero import stepper
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.remap import Part
from elaswave.state.zero.schema import Groups
from elaswave.state.zero.stepper import Update

SIZE = 2 * BLOCK + 101
UNITS = ((0, 7), (7, 7), (7, BLOCK + 3), (BLOCK + 3, SIZE))
DECAYED = ((1, 4), (BLOCK - 5, BLOCK + 50))
SHARDS = {
    "whole": ((0, SIZE),),
    "odd": ((3, 6), (7, 8), (9, BLOCK + 1), (BLOCK + 9, BLOCK + 77)),
    "plain only": ((BLOCK + 51, BLOCK + 60),),
    "empty": (),
}

MAKE = functools.partial(AdamW, lr=1e-2, weight_decay=0.1)
RULES = {
    "decay": decaying(MAKE, DECAYED, SIZE),
    "some not trained": rule_of(
        MAKE, Groups(options=({}, {"lr": 0.1}), spans=(((0, 7),), ((9, BLOCK),)), frozen=((7, 9), (BLOCK, SIZE)))
    ),
}


@pytest.mark.parametrize(
    ("block", "dtype"), [(SIZE, torch.float32), (BLOCK // 3, torch.float32), (BLOCK // 3, torch.bfloat16)]
)
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("shard", SHARDS)
def test_digests_of_a_step_are_those_of_both_versions(monkeypatch, shard: str, rule: str, block: int, dtype):
    monkeypatch.setattr(stepper, "HOST_BLOCK", block)
    monkeypatch.setattr(stepper, "SINGLE_PASS_FACTOR", 1)
    ranges: tuple[Range, ...] = SHARDS[shard]
    optimizer = ShardedOptimizer(RULES[rule], ranges)
    size = optimizer.num_elements
    optimizer.initialise([torch.randn(size)])
    for version in (1, 2):  # the second has weights to start from
        old = digest(ranges, optimizer.state().tensors)
        digests = StepDigests(UNITS, dtype)
        optimizer.step(Update(version=version, rows=list(torch.randn(version, size))), (digests.before, digests.after))
        new = optimizer.state(version).tensors
        before, after = digests.results()
        assert before == old
        assert after.state == digest(ranges, new)
        assert combine(after.units) == digest(ranges, {"master": new["master"].to(dtype)})
        assert after == digest_part(Part(ranges=ranges, tensors=new), UNITS, dtype)
