"""A node waits for the hello of a worker on an overloaded machine, but not for ever; nor for a broken peer."""

import select
import socket
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from elaswave.control.protocol.messages import StopJob
from elaswave.control.service.connections import NodeConnections, WorkerConnections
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


def test_a_node_to_which_a_send_fails_is_read_to_the_end_and_then_closed():
    service = MagicMock(secret=b"s" * 32, tls=None, min_nodes=2, **{"timeouts.suspicion_s": 1.0})
    core, reactor = MagicMock(), MagicMock(**{"send.return_value": False})
    reactor.receive = lambda stream, handle: handle(StopJob())
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
        closing(NodeConnections(service, core, reactor, listener)) as connections,
    ):
        reactor.listen.call_args.args[1](accepted)
        core.reset_mock()
        connections.send_to_peer(1, StopJob())
        assert not core.method_calls, "the core's pending actions run first"
        reactor.notify.call_args.args[0]()
        assert [name for name, *_ in core.method_calls] == ["on_peer_message", "peer_closed"]
