"""One pass over a step's state gives the digests of the shard before and after it."""

import functools

import pytest
import torch
from support.rules import decaying, rule_of

from elaswave.base.ranges import Range
from elaswave.engines.pipeline.sharded_state import digest_before_and_after
from elaswave.state.numerics.digests import BLOCK, combine, digest
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.schema import Groups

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


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("shard", SHARDS)
def test_digests_of_a_step_are_those_of_both_versions(shard: str, rule: str):
    ranges: tuple[Range, ...] = SHARDS[shard]
    optimizer = ShardedOptimizer(RULES[rule], ranges)
    optimizer.initialise(torch.randn(optimizer.num_elements))
    for version in (1, 2):
        optimizer.step(torch.randn(optimizer.num_elements))
        optimizer.commit()
        old, new = (optimizer.state(number).tensors for number in (version - 1, version))
        before, proof = digest_before_and_after(ranges, old, new, UNITS, torch.float32)
        assert (before, proof.state) == (digest(ranges, old), digest(ranges, new))
        assert combine(proof.units) == digest(ranges, {"master": new["master"]})
