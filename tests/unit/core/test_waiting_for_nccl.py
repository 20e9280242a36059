"""Which jobs wait for their process groups, instead of sending tensors through the host."""

from unittest.mock import Mock

import pytest

from elaswave.base.device import CPU
from elaswave.config import Collectives
from elaswave.core.collective_backend import CollectiveBackend
from elaswave.run.events import Recorder


@pytest.mark.parametrize(
    ("kind", "is_large", "has_groups", "waits"),
    [
        (Collectives.NCCL, True, False, True),
        (Collectives.NCCL, False, True, True),
        (Collectives.NCCL, False, False, False),
        (Collectives.GLOO, True, False, True),
        (Collectives.GLOO, False, True, False),
        (Collectives.LINKS, True, True, False),
    ],
)
def test_large_jobs_wait_and_so_do_groups_for_nccl(kind, is_large, has_groups, waits):
    backend = CollectiveBackend(kind, Mock(), Recorder())
    backend.prepare = Mock(side_effect=[False, False, True])
    assert backend.choose(Mock(size=4, is_large=is_large), [], CPU, has_groups=has_groups) is waits


@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_job_gathers_by_new_process_groups_after_one_has_failed(is_large):
    backend = CollectiveBackend(Collectives.NCCL, Mock(edit_count=-1), Recorder())
    backend.used = Collectives.NCCL
    backend.prepare = Mock(side_effect=[False, True])
    backend._run_checked = Mock(side_effect=[None, ("by nccl",)])
    found = backend.carry_on(Mock(size=4, is_large=is_large), CPU, lambda via: "through the host")
    assert found == ("by nccl" if is_large else "through the host")
