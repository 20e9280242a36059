"""The batch script for Slurm, in what Slurm does to a job: dead nodes, notices, ends, and being queued again."""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.slurm import Slurm, directives
from support.torchrun_job import ROOT, TrainJob
from support.training import digests

from elaswave.launch.launch_settings import free_port

SCRIPT = ROOT / "launch/slurm.sbatch"
NODES = ["127.0.0.1", "127.0.0.2"]


@pytest.fixture
def slurm(tmp_path: Path, job: TrainJob) -> Iterator[Slurm]:
    """Its number chooses the port."""
    while not 29400 <= job.port < 30400:
        job.port = free_port()
    made = Slurm(tmp_path / "slurm", job.port - 29400)
    yield made
    made.close()


def submit(job: TrainJob, slurm: Slurm, nodes: list[str], restarts: int = 0, **more: bool) -> subprocess.Popen[bytes]:
    command = ["bash", str(SCRIPT), str(job.config), "--checkpoint.every_steps=1000", "--elasticity.spares=0"]
    return job.start(command, slurm.environment(nodes, restarts, **more))


def stopped_after(job: TrainJob, batch: subprocess.Popen[bytes]) -> int:
    """The step that the job has saved at a notice."""
    assert job.ended(batch) == 128 + signal.SIGTERM, job.story()
    (told,) = [line for line in job.output(batch).splitlines() if "stopped after step" in line]
    assert "To resume: " in told
    return int(told.split("after step ")[1].split()[0])


def test_a_job_outlives_nodes_and_time_limits(job: TrainJob, slurm: Slurm, unharmed: dict[int, str]):
    asked = directives(SCRIPT)
    assert asked.keys() >= {"no-kill", "requeue"}
    assert asked["signal"].startswith("TERM@")

    batch = submit(job, slurm, NODES)
    pids = job.wait_size(2)
    job.wait_running(1, 2)
    since = job.poll()
    left = set(pids.values()) - slurm.fail_node(NODES[1])
    assert len(left) == 1
    view = job.wait_members(list(left), since)
    job.wait_running(view["epoch"], 1, since)
    slurm.end(batch)
    saved = stopped_after(job, batch)
    assert not slurm.requeued  # here it is Slurm that ends the job, and decides

    since = job.poll()
    batch = submit(job, slurm, NODES, restarts=1)
    pids = job.wait_size(2, since)
    job.wait_running(1, 2, since)
    os.kill(job.parent(pids[1]), signal.SIGKILL)
    job.hurry()
    assert job.ended(batch) == 0, job.story()
    found = digests(job.history())
    assert list(found) == list(range(saved + 1, len(unharmed) + 1))
    assert found.items() <= unharmed.items()
    assert not list(slurm.folder.parent.glob(".elaswave-*"))
    job.check_clean()
