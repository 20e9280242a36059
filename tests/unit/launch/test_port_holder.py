"""Who holds a port is told by number and program, and nothing is told of a free one."""

import os
import socket

from elaswave.base.processes import port_holder
from elaswave.launch.launch_settings import free_port


def test_the_process_that_listens_is_named():
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert port_holder(server.getsockname()[1]).startswith(f"process {os.getpid()} (python")


def test_nobody_holds_a_free_port():
    assert port_holder(free_port()) == ""
