"""Two jobs that are started with one command stay two jobs, and whoever replaces a lost node comes in."""

import os
import signal
import socket

import pytest
from support.launch_job import ToyJob

FAST = ("--rdzv-conf=suspicion_s=1.0,heartbeat_s=0.1",)


def test_a_second_start_is_refused_before_its_workers_start(job: ToyJob):
    first = job.torchrun(1, options=FAST)
    pid = job.wait_joined([0])[0]
    second = job.torchrun(2, options=FAST)
    assert job.ended(second) == 1
    shown = job.output(second)
    assert shown.count("another job runs at") == 1
    assert f"its agent is process {first.pid}, its run folder {job.folder}/runs/" in shown
    assert "Traceback" not in shown
    assert {event["agent"] for event in job.events} == {"0"}
    assert job.alive() == [pid]
    assert len([event for event in job.events if event["event"] == "view"]) == 1
    job.finish()
    assert job.ended(first) == 0


@pytest.mark.slow
def test_a_node_that_was_killed_is_replaced_though_the_job_is_full(job: ToyJob):
    first, second = (job.torchrun(1, "2", options=FAST) for _ in range(2))
    job.wait_joined(range(2))
    os.kill(second.pid, signal.SIGKILL)
    third = job.torchrun(1, "2", options=FAST)
    job.wait(lambda event: event["event"] == "joined" and event["agent"] == "2")
    job.finish()
    assert [job.ended(agent) for agent in (first, third)] == [0, 0]


def test_a_port_that_something_else_holds_is_named_with_its_process(job: ToyJob):
    with socket.create_server(("127.0.0.1", job.port)) as server:
        server.settimeout(60)
        agent = job.torchrun(1, options=FAST)
        connection, _ = server.accept()
        with connection:
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            assert job.ended(agent) == 1
    shown = job.output(agent)
    assert f"{job.port} is in use by process {os.getpid()} (" in shown
    assert "which is not a node of this job: " in shown
    assert "use another port in --rdzv-endpoint" in shown
