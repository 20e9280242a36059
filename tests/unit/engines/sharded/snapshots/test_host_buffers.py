"""The memory of a shard serves another one only when nothing can read it any more."""

import resource
from collections.abc import Callable

import pytest
import torch

from elaswave.base.allocation import HUGE_PAGE_BYTES
from elaswave.base.device import CPU
from elaswave.communicator.spans import flat
from elaswave.engines.sharded.snapshots.host_buffers import ShardMemory

SIZE = 2 * HUGE_PAGE_BYTES + 5


@pytest.mark.parametrize(
    "view_of",
    [lambda shard: shard, lambda shard: shard[8:16].view(torch.float32), lambda shard: memoryview(flat(shard[3:]))],
    ids=["the shard", "rows in it", "a message"],
)
def test_memory_is_not_given_away_while_it_is_used(view_of: Callable):
    memory = ShardMemory(lambda: CPU)
    held = view_of(memory.empty(SIZE, SIZE).fill_(7))
    before = bytes(flat(held) if isinstance(held, torch.Tensor) else held)
    for size in (SIZE, 3 * SIZE, SIZE // 2):
        memory.empty(size, size).zero_()
    memory.release()
    assert bytes(flat(held) if isinstance(held, torch.Tensor) else held) == before


def test_two_versions_take_turns_in_the_same_pages_whatever_their_sizes():
    memory = ShardMemory(lambda: CPU)
    committed = memory.empty(SIZE, SIZE).fill_(1)
    for step, size in enumerate([SIZE, SIZE, 2 * SIZE, 2 * SIZE, SIZE // 2, SIZE], 2):
        arriving = memory.empty(size, size)
        assert len(arriving) == size
        assert arriving[0] == step - 2
        arriving.fill_(step)
        assert (committed == step - 1).all()
        committed = arriving


def test_a_mapped_shard_outlives_its_owner_and_only_the_owner_can_change_it():
    memory = ShardMemory(lambda: CPU)
    shard = memory.empty(SIZE, 2 * SIZE).fill_(7)
    handle = memory.handle_of(shard)
    held = handle.map(SIZE)
    handle.map(SIZE).zero_()
    del shard, memory
    later = ShardMemory(lambda: CPU)
    later.empty(SIZE, SIZE).fill_(8)
    assert (held == 7).all()
    assert handle.map(SIZE) is None, "another file has that descriptor now"


def test_a_limit_on_the_size_of_files_only_prevents_mapping():
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    memory = ShardMemory(lambda: CPU)
    resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE // 2, limits[1]))
    try:
        shard = memory.empty(SIZE, SIZE).fill_(7)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert len(shard) == SIZE
    assert memory.handle_of(shard) is None
