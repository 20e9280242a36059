"""At which address workers listen, on the networks that hosts have."""

import re
import socket

import pytest

from elaswave.base import interfaces
from elaswave.base.interfaces import GLOO_VARIABLE as GLOO
from elaswave.base.interfaces import NCCL_VARIABLE as NCCL
from elaswave.base.interfaces import Interface
from elaswave.control.primary.compatibility import mismatch
from elaswave.control.protocol.messages import Join
from elaswave.errors import LaunchError
from elaswave.launch.agent import link_address
from elaswave.launch.agent.link_address import Choice, Network, choose

DOCKER = Interface("docker0", "172.17.0.1")
ETH1 = Interface("eth1", "10.1.0.1")
ETH10 = Interface("eth10", "10.10.0.1")
IB0 = Interface("ib0", "10.200.0.1")
ALL = (DOCKER, ETH1, ETH10, IB0)


@pytest.mark.parametrize(
    ("variable", "value", "named"),
    [
        (NCCL, "eth1", [ETH1, ETH10]),
        (NCCL, "=eth1", [ETH1]),
        (NCCL, "ib,eth", [IB0, ETH1, ETH10]),
        (NCCL, "=eth10,ib", [ETH10]),
        (NCCL, "^lo,docker", [ETH1, ETH10, IB0]),
        (NCCL, "^=eth1,docker", [DOCKER, ETH10, IB0]),
        (NCCL, "ib0:1,", [IB0]),
        (NCCL, "lo", []),
        (GLOO, "eth1", [ETH1]),
        (GLOO, "ib0,eth1", [IB0, ETH1]),
        (GLOO, "eth", []),
        (GLOO, "^eth1", []),
    ],
)
def test_variables_name_interfaces_as_for_their_libraries(variable, value, named):
    assert interfaces.named_by(variable, value, ALL) == named


def test_this_host_lists_no_address_that_only_itself_can_use():
    names = {name for _, name in socket.if_nameindex()}
    for name, address in interfaces.of_this_host():
        assert name.partition(":")[0] in names
        assert not address.startswith(("127.", "::1", "fe80"))


@pytest.mark.parametrize(
    ("facts", "chosen"),
    [
        ({"routed": ETH1.address}, ETH1),
        ({"routed": ETH1.address, "variables": ((NCCL, "ib"),)}, IB0),
        ({"routed": ETH1.address, "variables": ((GLOO, "eth10"), (NCCL, "ib"))}, ETH10),
        ({"routed": ETH10.address, "variables": ((NCCL, "^lo"),)}, ETH10),
        ({"routed": ETH1.address, "local_addr": ETH10.address}, ETH10),
        ({"routed": ETH1.address, "local_addr": "127.0.1.1"}, ETH1),
        ({"local_addr": ETH10.address, "variables": ((NCCL, "ib"),)}, IB0),
        ({"bind": ETH10.address, "variables": ((NCCL, "ib"),)}, ETH10),
        ({"interfaces": (ETH1, Interface("eth1", "fd00::1"))}, ETH1),
    ],
)
def test_the_address_is_chosen_without_a_word(facts, chosen):
    assert choose(Network(**{"interfaces": ALL, **facts})) == Choice(chosen.address)


@pytest.mark.parametrize(
    ("facts", "address", "words"),
    [
        ({"interfaces": ALL}, IB0.address, f"no route tells.*{NCCL}"),
        ({"interfaces": (DOCKER, ETH1)}, ETH1.address, "no route tells"),
        ({"interfaces": (ETH1,), "variables": ((GLOO, "lo"),)}, ETH1.address, "=lo names no interface.*eth1 10.1.0.1"),
        ({"is_seed_here": True}, "127.0.0.1", "no interface of this host is up"),
    ],
)
def test_a_doubtful_address_is_named(facts, address, words):
    choice = choose(Network(**facts))
    assert choice.address == address
    [warning] = choice.warnings
    assert re.search(words, warning)


@pytest.mark.parametrize(
    ("facts", "words"),
    [({}, "only at 127.0.0.1.*no interface.*bring one up"), ({"bind": "127.0.1.1"}, "bind stands for 127.0.1.1")],
)
def test_loopback_is_refused_where_the_job_is_on_another_host(facts, words):
    with pytest.raises(LaunchError, match=words):
        choose(Network(**facts))


def test_the_address_of_all_interfaces_is_not_announced_and_a_name_of_loopback_is_seen_through(monkeypatch):
    monkeypatch.setattr(link_address.tcp, "routed_address", lambda _: None)
    network = link_address.observe([("127.0.0.1", 1)], "0.0.0.0", "localhost", {GLOO: "a", NCCL: "b"}, has_nccl=True)
    assert network.bind == ""
    assert network.is_seed_here is True
    assert network.variables == ((NCCL, "b"), (GLOO, "a"))
    assert network.local_addr in ("127.0.0.1", "::1")


@pytest.mark.parametrize(
    ("first", "second", "is_refused"),
    [
        (("a", "127.0.0.1"), ("a", "127.0.0.1"), False),
        (("a", "10.0.0.1"), ("b", "10.0.0.2"), False),
        (("a", "127.0.1.1"), ("b", "10.0.0.2"), True),
        (("a", "10.0.0.1"), ("b", "127.0.1.1"), True),
    ],
)
def test_the_primary_lets_no_loopback_address_through_to_another_host(first, second, is_refused):
    joins = [Join(address={"host_id": host_id, "tcp": [host, 1]}) for host_id, host in (first, second)]
    reason = mismatch(*joins, "w")
    assert "127.0.1.1" in reason if is_refused else reason is None
