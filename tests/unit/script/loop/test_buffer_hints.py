"""A framework's script is told if its buffers differ from DDP's, and only then."""

from unittest import mock

import pytest
from torch import nn

from elaswave.script.loop.buffers.buffers import Buffers
from elaswave.script.loop.checks.hints import BUFFERS_OF_FIRST, ONE_OF_ACCUMULATED, Hints


@pytest.mark.parametrize(
    ("model", "changes", "batches", "told"),
    [
        (nn.Linear(1, 1), False, 4, []),
        (nn.BatchNorm1d(1), False, 4, [BUFFERS_OF_FIRST]),
        (nn.Linear(1, 1), True, 2, [BUFFERS_OF_FIRST]),
        (nn.Linear(1, 1), True, 4, [BUFFERS_OF_FIRST, ONE_OF_ACCUMULATED.format("queue")]),
    ],
)
def test_two_ranks_that_broadcast_no_buffers(model, changes, batches, told):
    hints = Hints(mock.Mock(name_of_buffer=lambda ref: ref[1]), mock.Mock(), mock.Mock())
    vars(hints).update(expects_own_buffers=True, _is_for_script=False, notices=mock.Mock())
    buffers = Buffers([model], [], {})
    buffers.changing_without_rule = [(model, "queue")] * changes
    hints.tell_of_changing_buffers(buffers, batches, ranks=2)
    assert [call.args[1] for call in hints.notices.tell.call_args_list] == told
