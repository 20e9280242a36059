"""What large jobs need of real node services: heartbeats beside decisions, descriptors, and a refusal in words."""

import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from elaswave.base.clock import Deadline
from elaswave.control.detector import Timeouts
from elaswave.control.node.core import NodeCore
from elaswave.control.protocol.messages import Pulse
from elaswave.control.service.node import NodeService
from elaswave.control.size import SUPPORTED_NODES, SUPPORTED_WORKERS
from elaswave.errors import LaunchError
from elaswave.lab.bench.scaling import control_costs
from elaswave.lab.bench.scaling.simulated_workers import Case
from elaswave.run.events import Recorder

pytestmark = pytest.mark.processes


def service(seed=("127.0.0.1", 0), nodes=2, workers=1):
    return NodeService(
        run_id="job",
        secret=bytes(32),
        seeds=[seed],
        bind="127.0.0.1",
        expected_workers=workers,
        min_nodes=nodes,
        run_folder=None,
        timeouts=Timeouts(),
        recorder=Recorder(),
    )


@pytest.mark.draw(1, each="ends")
@pytest.mark.parametrize("ends", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.parametrize("busy", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_busy_service_sends_heartbeats_and_one_that_hangs_is_given_up(busy, ends, monkeypatch):
    heard = []
    done = threading.Event()
    name = ("on_primary_message", "on_peer_message")[busy]
    handle = getattr(NodeCore, name)
    monkeypatch.setattr(NodeCore, name, lambda *arguments: (heard.append(arguments[-1]), handle(*arguments)))

    def compute(core, now):
        heard.clear()
        while not done.is_set():
            if ends and heard.count(Pulse()) >= 10:  # which takes longer than a lease
                done.set()

    with ExitStack() as stack:
        nodes = []
        for member_id in ("a" * 12, "b" * 12):
            nodes.append(service(*[node.address for node in nodes]))
            nodes[-1].start()
            stack.callback(nodes[-1].stop)
            nodes[-1].announce(member_id, {})
        stack.callback(done.set)
        for node in nodes:
            node.wait(lambda node=node: node.view is not None, Deadline(30), "form")
        nodes[busy]._post_to_thread(compute)
        other = nodes[1 - busy]
        if ends:
            assert done.wait(30)
            assert [(node.error, node.view.epoch) for node in nodes] == [(None, 1)] * 2
        else:
            other.wait(lambda: other.error is not None, Deadline(60), "miss the other half")


@pytest.mark.parametrize(("nodes", "workers"), [(SUPPORTED_WORKERS // 16, 16), (SUPPORTED_NODES, 1)])
def test_a_job_beyond_the_supported_size_is_refused_before_anything_starts(nodes, workers, monkeypatch):
    monkeypatch.setattr("elaswave.control.service.node.raise_open_files_limit", lambda: 2 * nodes)
    service(nodes=nodes, workers=workers)
    with pytest.raises(LaunchError, match="supports at most"):
        service(nodes=nodes + 1, workers=workers)
    monkeypatch.setattr("elaswave.control.service.node.raise_open_files_limit", lambda: nodes)
    with pytest.raises(LaunchError, match="ulimit -Hn"):
        service(nodes=nodes, workers=workers)


def test_an_agent_can_open_and_wait_for_descriptors_beyond_a_soft_limit_of_1024():
    program = """
import os, resource
from elaswave.base.limits import raise_open_files_limit
from elaswave.base.processes import is_readable
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 2048))
assert raise_open_files_limit() == 2048
reader, writer = os.pipe()
assert not is_readable(os.dup2(reader, 2000), 0.0)
os.close(writer)
assert is_readable(2000, 30.0)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_a_job_admits_the_light_workers_of_the_bench():
    (figures,) = control_costs.measure(16, [Case.START]).values()
    assert figures["expelled"] == 0
    assert figures["elected"] == 1


@pytest.mark.slow
def test_the_bench_finds_that_no_case_harms_a_job_of_256_light_workers():
    measured = control_costs.measure(256)
    assert [figures["expelled"] for figures in measured.values()] == [0] * len(Case)
    assert [figures["elected"] for figures in measured.values()] == [1, 0, 0, 0, 0, 1]
