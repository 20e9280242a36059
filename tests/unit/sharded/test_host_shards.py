"""The memory of a shard serves another one only when nothing can read it any more."""

from collections.abc import Callable

import pytest
import torch

from elaswave.base.device import HUGE_PAGE_BYTES
from elaswave.engines.sharded.host_shards import ShardMemory
from elaswave.links.spans import flat

SIZE = 2 * HUGE_PAGE_BYTES + 5


@pytest.mark.parametrize(
    "part_of",
    [lambda shard: shard, lambda shard: shard[8:16].view(torch.float32), lambda shard: memoryview(flat(shard[3:]))],
    ids=["the shard", "rows in it", "a message"],
)
def test_memory_is_not_given_away_while_it_is_used(part_of: Callable):
    memory = ShardMemory()
    held = part_of(memory.empty(SIZE).fill_(7))
    before = bytes(flat(held) if isinstance(held, torch.Tensor) else held)
    for size in (SIZE, 3 * SIZE, SIZE // 2):
        memory.empty(size).zero_()
    memory.release()
    assert bytes(flat(held) if isinstance(held, torch.Tensor) else held) == before


def test_two_versions_take_turns_in_the_same_pages_whatever_their_sizes():
    memory = ShardMemory()
    committed = memory.empty(SIZE).fill_(1)
    for step, size in enumerate([SIZE, SIZE, 2 * SIZE, 2 * SIZE, SIZE // 2, SIZE], 2):
        arriving = memory.empty(size)
        assert (len(arriving), arriving[0]) == (size, step - 2)
        arriving.fill_(step)
        assert (committed == step - 1).all()
        committed = arriving
