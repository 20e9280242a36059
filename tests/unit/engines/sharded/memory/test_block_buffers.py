"""A block's buffer serves the next one, but never while a tensor uses it."""

import pytest
import torch

from elaswave.base.allocation import MMAP_BYTES
from elaswave.base.device import CPU
from elaswave.engines.sharded.memory.block_buffers import BlockBuffers

SIZE = MMAP_BYTES // 4


@pytest.fixture
def buffers() -> BlockBuffers:
    """They have one unused buffer, whose first element is 7; new ones have zeros."""
    opened = BlockBuffers()
    opened.open()
    opened.empty(SIZE, torch.float32, CPU)[0] = 7
    return opened


def test_a_buffer_is_in_use_until_its_last_view_is_gone(buffers):
    view = buffers.empty(SIZE, torch.float32, CPU)[:1].detach()
    other = buffers.empty(SIZE, torch.float32, CPU)
    assert view.item() == 7
    assert other[0].item() == 0
    del view
    assert buffers.empty(SIZE, torch.float32, CPU)[0] == 7


def test_another_size_frees_the_unused_buffers(buffers):
    buffers.empty(SIZE + 1, torch.float32, CPU)
    assert buffers.empty(SIZE, torch.float32, CPU)[0] == 0


def test_nothing_is_kept_outside_of_batches(buffers):
    buffers.close()
    buffers.empty(SIZE, torch.float32, CPU)[0] = 7
    buffers.open()
    assert buffers.empty(SIZE, torch.float32, CPU)[0] == 0
