"""A wait polls before it sleeps, but only briefly, and never where workers share cores."""

import os
from contextlib import closing

import pytest

from elaswave.communicator import mesh as module
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.mesh import BUSY_S
from elaswave.errors import DeadlineExceeded

POLLS = 8


class Machine:
    """Its time passes only while a worker yields its core, or sleeps."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.yields = 0

    def monotonic(self) -> float:
        return self.now_s

    def sched_yield(self) -> None:
        self.yields += 1
        self.now_s += 1.01 * BUSY_S / POLLS

    def poll(self, timeout_s: float) -> list:
        self.now_s += timeout_s
        return []


@pytest.mark.parametrize(("cores", "here", "elsewhere", "polls"), [(2, 2, 30, POLLS), (2, 3, 0, 0), (8, 1, 1, POLLS)])
def test_a_long_wait_polls_only_at_its_start_and_with_a_core_for_each_worker(
    monkeypatch, cores, here, elsewhere, polls
):
    machine = Machine()
    hosts = ["here"] * here + ["elsewhere"] * elsewhere
    with (
        closing(Communicator(worker_id="0", host_id="here", secret=b"s" * 32)) as communicator,
        monkeypatch.context() as patch,
    ):
        patch.setattr(module, "SYSTEM", machine)
        patch.setattr(communicator, "_epoll", machine)
        patch.setattr(os, "sched_yield", machine.sched_yield)
        patch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)))
        communicator.edit(1, {str(number): {"host_id": host} for number, host in enumerate(hosts)}, {})
        with pytest.raises(DeadlineExceeded):
            communicator.wait(lambda: False, timeout_s=8)
    assert machine.yields == polls
