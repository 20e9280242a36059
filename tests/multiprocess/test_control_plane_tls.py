"""Nodes that speak TLS over real sockets: a job forms and survives; a node without TLS is told so."""

import pytest
from support.certificates import needs_openssl, own_certificate
from support.control import Cluster, wait_formed

from elaswave.control.protocol.tls import Tls
from elaswave.errors import TlsError
from elaswave.launch.launch_settings import free_port

pytestmark = needs_openssl


def test_nodes_speak_tls_and_nothing_else(tmp_path):
    one, two = (Tls(*own_certificate(tmp_path, name)) for name in ("one", "two"))
    with Cluster() as cluster:
        seeds = [("127.0.0.1", free_port())]
        first = cluster.node(workers=1, seeds=seeds, min_nodes=2, tls=one)
        second = cluster.node(workers=1, seeds=seeds, min_nodes=2, tls=two)
        cluster.worker(first, 0)
        cluster.worker(second, 0)
        assert len(wait_formed(second).members) == 2
        plain = cluster.node(workers=0, seeds=seeds)
        with pytest.raises(TlsError, match="the peer uses TLS; set "):
            wait_formed(plain)
        first.stop()
        assert second.error is None
        cluster.worker(second, 0, ELASWAVE_WORKER_ID="a" * 12).wait("joined")


def test_a_node_with_tls_is_told_that_the_others_have_none(tmp_path):
    with Cluster() as cluster:
        first = cluster.node(workers=0)
        second = cluster.node(workers=0, seeds=[first.address], tls=Tls(*own_certificate(tmp_path, "one")))
        with pytest.raises(TlsError, match="the peer does not use TLS"):
            wait_formed(second)
