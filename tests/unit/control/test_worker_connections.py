"""A node waits for the hello of a worker on an overloaded machine, but not for ever."""

import select
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from elaswave.control.service.connections import WorkerConnections
from elaswave.control.service.reactor import Reactor


@pytest.mark.parametrize(("silent_s", "is_closed"), [(1, False), (60, False), (600, True)])
def test_a_worker_may_be_slow_to_introduce_itself(silent_s, is_closed):
    service = SimpleNamespace(secret=b"s" * 32, clock=SimpleNamespace(monotonic=lambda: 0.0))
    with (
        closing(Reactor(after_input=lambda: None)) as reactor,
        closing(WorkerConnections(service, None, reactor)) as connections,
        socket.socket(socket.AF_UNIX) as worker,
    ):
        worker.connect(connections.address.replace("@", "\0"))
        reactor.poll(10)
        connections.close_unidentified(silent_s)
        hangup = select.poll()
        hangup.register(worker, select.POLLHUP)
        assert bool(hangup.poll(0)) == is_closed
