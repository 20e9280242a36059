"""An agent can end a worker at any moment of its life, and says why its start takes long."""

import signal
import socket
import subprocess

import pytest

from elaswave.base.fork_channel import send_message
from elaswave.launch.agent import fork_server
from elaswave.launch.agent.worker_process import Program, WorkerProcess
from elaswave.launch.mailbox import Mailbox
from elaswave.launch.unedited.marks import Marks


def test_a_worker_that_leads_no_session_yet_is_killed_and_not_waited_for():
    worker = WorkerProcess.__new__(WorkerProcess)
    vars(worker).update(proc=subprocess.Popen(["sleep", "60"]), _stdout=None, _stderr=None)
    worker.mailbox = Mailbox()
    worker.marks = Marks("worker", worker.mailbox)
    worker.kill()
    assert worker.exit_code == -signal.SIGKILL


@pytest.mark.parametrize("is_slow", [True, False])
def test_only_slow_imports_are_told_and_only_once(is_slow: bool, monkeypatch, capsys):
    monkeypatch.setattr(fork_server, "SLOW_IMPORTS_S", 0.0)
    monkeypatch.setattr(fork_server, "IMPORT_TIMEOUT_S", 0.0)
    agent_end, server_end = socket.socketpair()
    server = fork_server.ForkServer.__new__(fork_server.ForkServer)
    vars(server).update(_socket=agent_end, _is_first_wait=True, _is_ready=False, _start_count=1)
    program = Program.__new__(Program)
    vars(program).update(_fork_server=server)
    with agent_end, server_end:
        if not is_slow:
            send_message(server_end, {"ready": 0})
        for _ in range(2):
            assert program.fork(["train.py"], {}, 1, 2) is None
    assert capsys.readouterr().err.count("it still imports torch and the script's packages") == is_slow
