"""Jobs in a real control group: a standby brings on no kill, and a worker that is killed for memory is named."""

import os
import time
from pathlib import Path

import pytest
from support.agents import LOOK_S, TORCHRUN
from support.launch_job import ToyJob

from elaswave.base import host_memory
from elaswave.base.clock import Deadline
from elaswave.cli import report

LOOP = """
import ctypes, os, pathlib, time, torch, elaswave as ew

def allocate(megabytes):
    malloc = ctypes.CDLL(None).malloc
    malloc.restype, malloc.argtypes = ctypes.c_void_p, [ctypes.c_size_t]
    ctypes.memset(malloc(megabytes << 20), 1, megabytes << 20)

allocate({data_mb})
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters())
loader = torch.utils.data.DataLoader(torch.ones(12, 4))
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=2, steps=5000):
        for x in step:
            model(x).sum().backward()
        optimizer.step()
        time.sleep(0.02)
        if step.number == 5 and job.rank == 1 and not os.path.exists("has-grown"):
            pathlib.Path("has-grown").touch()
            allocate(3000)
        if os.path.exists("grows") and step.number % 2 and not os.path.exists("ends"):
            allocate(20)
        if step.number > 5 and os.path.exists("ends"):
            break
"""
PLAIN = 'data = b"x" * (3 << 30)'
COUNTERS = ("memory.events", "memory.oom_control")


@pytest.fixture
def cgroup():
    """Below that of this process."""
    try:
        folder = host_memory._memory_cgroups()[0] / f"elaswave-test-{os.getpid()}"
        folder.mkdir()
    except OSError, IndexError:
        pytest.skip("no control group can be made")
    yield folder
    deadline = Deadline(60)
    while (folder / "cgroup.procs").read_text() and not deadline.passed():
        time.sleep(LOOK_S)
    folder.rmdir()


def start(job: ToyJob, cgroup: Path, limit_mb: int, script: str, *options: str):
    limit = next(filter(Path.exists, [cgroup / "memory.max", cgroup / "memory.limit_in_bytes"]), None)
    if limit is None or host_memory.limits.swap_space():
        pytest.skip("memory can't be limited")
    limit.write_text(str(limit_mb << 20))
    (job.folder / "script.py").write_text(script)
    enter = ["sh", "-c", f'echo $$ > {cgroup}/cgroup.procs && exec "$@"', "sh"]
    command = [*enter, *TORCHRUN, "--rdzv-backend=elaswave", *options, "script.py"]
    return job.start(command, {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "1", "ELASWAVE_SPARE_DELAY_S": "0"})


def kills_in(cgroup: Path) -> int:
    return sum(host_memory.numbers_in(cgroup / name).get("oom_kill", 0) for name in COUNTERS)


def events_of(job: ToyJob) -> str:
    return "".join(path.read_text() for path in job.folder.glob("runs/latest/events/node-*"))


def test_a_standby_that_does_not_fit_is_not_started(cgroup, job: ToyJob):
    agent = start(job, cgroup, 1400, LOOP.format(data_mb=500), "--max-restarts=3")
    job.wait_until(lambda: "no standby fits into memory" in job.output(agent))
    (job.folder / "ends").touch()
    assert job.ended(agent) == 0, job.story()
    assert kills_in(cgroup) == 0, job.story()


@pytest.mark.slow
def test_a_standby_is_ended_before_the_kernel_kills_anything(cgroup, job: ToyJob):
    agent = start(job, cgroup, 2400, LOOP.format(data_mb=600), "--max-restarts=3")
    job.wait_until(lambda: '"what":"ready"' in events_of(job))
    (job.folder / "grows").touch()
    job.wait_until(lambda: "the standby was ended to leave the workers their memory" in job.output(agent))
    (job.folder / "ends").touch()
    assert job.ended(agent) == 0, job.story()
    assert kills_in(cgroup) == 0, job.story()


def test_a_worker_that_is_killed_for_memory_is_reported_as_that(cgroup, job: ToyJob):
    agent = start(job, cgroup, 1500, LOOP.format(data_mb=0), "--nproc-per-node=2", "--max-restarts=0")
    job.wait_until(lambda: "died" in job.output(agent))
    (job.folder / "ends").touch()
    assert job.ended(agent) == 0, job.story()
    assert "died: SIGKILL (out of memory)" in job.output(agent)
    assert "for lack of memory; the container or control group has 1.5 GiB" in job.output(agent)
    assert '"evidence":"SIGKILL (out of memory)"' in events_of(job)
    assert report.run([str(job.folder / "runs" / "latest")]) == 0
    assert "SIGKILL (out of memory)" in (job.folder / "runs" / "latest" / "report.html").read_text()


@pytest.mark.slow
def test_so_is_a_process_of_a_script_that_restarts_as_a_whole(cgroup, job: ToyJob):
    agent = start(job, cgroup, 1000, PLAIN, "--max-restarts=1")
    assert job.ended(agent, 150) == 137, job.story()
    assert "error: SIGKILL (out of memory)" in job.output(agent)
    assert "for lack of memory" in events_of(job)
