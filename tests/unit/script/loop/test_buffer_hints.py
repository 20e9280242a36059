"""A framework's script is refused if its buffers would differ from DDP's, and only then."""

from contextlib import nullcontext
from unittest import mock

import pytest
from torch import nn

from elaswave.errors import ConfigError
from elaswave.script.loop.buffers.buffers import Buffers
from elaswave.script.loop.checks.hints import Hints


@pytest.mark.parametrize(
    ("changes", "broadcasts", "batches", "may_lose", "told"),
    [
        (None, False, 4, (), None),
        ("moved_statistics", False, 2, (), "broadcast_buffers=False.*rank 0's queue"),
        ("moved_statistics", True, 4, (), None),
        ("changing_without_rule", False, 2, (), "broadcast_buffers=False"),
        ("changing_without_rule", True, 2, (), None),
        ("changing_without_rule", True, 4, (), "queue in every batch.*Don't accumulate"),
        ("changing_without_rule", False, 4, ("queue",), None),
    ],
)
def test_the_buffers_of_two_ranks(changes, broadcasts, batches, may_lose, told):
    model = nn.BatchNorm1d(1)
    hints = Hints(mock.Mock(name_of_buffer=lambda ref: ref[1]), mock.Mock(may_lose=may_lose), mock.Mock())
    vars(hints).update(expects_own_buffers=not broadcasts, is_for_script=False)
    buffers = Buffers([model], [], {})
    if changes:
        setattr(buffers, changes, [(model, "queue")])
    with pytest.raises(ConfigError, match=told) if told else nullcontext():
        hints.refuse_lost_buffers(buffers, batches, ranks=2)
