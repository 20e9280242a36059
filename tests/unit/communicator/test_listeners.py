"""Links between hosts: those that have addresses of IPv6 only, and how much the kernel takes at once."""

import select
import socket

import pytest

from elaswave.communicator import listeners
from elaswave.communicator.listeners import Listeners
from elaswave.config import Transport
from elaswave.control.service import tcp


@pytest.fixture(autouse=True)
def _ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"no IPv6 here: {error}")


def test_workers_reach_each_other():
    here, there = (Listeners(name, f"host of {name}", Transport.TCP, "::1") for name in ("a", "b"))
    sock = here.dial("b", there.address)
    (listener,) = there.sockets
    assert select.select([listener], [], [], 20)[0]
    accepted = there.accept(listener)
    assert accepted is not None
    there.set_options(accepted)
    for one in (sock, accepted, here, there):
        one.close()


def test_a_node_listens_at_its_seed_and_knows_its_address():
    listener, address, index = tcp.open_listener([("::1", 0)], "::1")
    assert (address, index) == (("::1", listener.getsockname()[1]), 0)
    assert tcp.own_address([address]) == "::1"
    tcp.dial(address, 20).close()
    listener.close()


def test_a_name_may_have_an_address_of_ipv6_only(monkeypatch):
    create = socket.create_server

    def create_server(address, *, family=socket.AF_INET, **more):
        if family == socket.AF_INET:
            raise OSError(socket.EAI_NONAME, "Name or service not known")  # as socket.create_server does
        return create(("::1", address[1]), family=family, **more)

    monkeypatch.setattr(socket, "create_server", create_server)
    with tcp.listen("pod-0.job", 0) as listener:
        assert listener.getsockname()[0] == "::1"


@pytest.mark.parametrize("wanted", [1 << 16, 1 << 30])
def test_a_buffer_that_the_kernel_would_cut_is_left_to_it(wanted, monkeypatch):
    """1 GiB is above the limit of every machine, as 4 MiB is above that of most."""
    monkeypatch.setattr(listeners, "TCP_BUFFER_BYTES", wanted)
    here = Listeners("a", "host", Transport.TCP, "127.0.0.1")
    (listener,) = here.sockets.values()
    with socket.create_server(("127.0.0.1", 0)) as untouched:
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            found, default = (sock.getsockopt(socket.SOL_SOCKET, option) for sock in (listener, untouched))
            assert found == (2 * wanted if wanted == 1 << 16 else default)  # the kernel doubles it for its own books
    here.close()
