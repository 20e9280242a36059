"""`elaswave launch` with toy workers: where it tells the run folder, how it stops, and what it says when it waits."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.launch_job import ToyJob

from elaswave.base.formatting import duration
from elaswave.reports.mttr import recoveries
from elaswave.reports.runs import read_history

LAUNCH = """
import sys
from elaswave.cli import launch, main
launch.TRAINER_MODULE = "support.toy_worker"
sys.exit(main.main(["launch", *sys.argv[1:]]))
"""


def launch(job: ToyJob, *arguments: str, settings: str = "") -> subprocess.Popen[bytes]:
    config = job.folder / "toy.toml"
    config.write_text(
        f'[run]\nname = "toy"\n[elasticity]\nheartbeat_s = 0.1\nsuspicion_s = 1.0\nspares = 0\n{settings}'
    )
    return job.start([sys.executable, "-c", LAUNCH, str(config), *arguments])


@pytest.mark.slow
def test_runs_to_the_end_through_a_lost_worker_and_a_lost_agent(job: ToyJob):
    command = launch(job, "--workers", "3", "--agents", "2")
    pids = job.wait_joined(range(3))
    mark = job.mark()
    os.kill(pids[1], signal.SIGKILL)
    pids[1] = job.wait_joined([1], mark)[1]

    mark = job.mark()
    agent_of = {rank: _parent(pid) for rank, pid in pids.items()}
    (alone,) = [rank for rank in pids if list(agent_of.values()).count(agent_of[rank]) == 1]
    kept = [rank for rank in pids if rank != alone]
    os.kill(agent_of[alone], signal.SIGKILL)
    job.wait_dead(pids[alone])
    job.wait_view(kept, pids[kept[0]], mark)
    job.finish()
    assert job.ended(command) == 0
    shown = job.output(command)
    assert "elaswave: run folder runs/" in shown
    assert re.search(r"elaswave: finished; see: \S*elaswave report runs/", shown)
    (folder,) = {event["run_folder"] for event in job.events if event["event"] == "joined"}
    assert Path(folder) == (job.folder / "runs" / "latest").resolve()


def _parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_workers_die_with_a_killed_launcher(job: ToyJob):
    command = launch(job, "--workers", "2")
    pids = job.wait_joined(range(2))
    command.kill()
    for pid in pids.values():
        job.wait_dead(pid)


@pytest.mark.slow
def test_too_few_workers_wait_and_then_say_so(job: ToyJob):
    command = launch(job, "--workers", "1", settings="min_workers = 2\nwait_for_workers_s = 2.0\n")
    assert job.ended(command) == 1
    shown = job.output(command)
    assert "elasticity.min_workers = 2, and there are only 1" in shown
    assert "--rdzv-endpoint=127.0.0.1:" in shown
    assert "2.0 s" in shown or "2 s" in shown


FORKED = {"ELASWAVE_FORK_SERVER": "1"}
"""For workers that import torch: once for all of them."""
SCRIPT = """
import sys
import torch
import elaswave as ew

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 2)), batches_per_step=4, steps=200):
        for x in step:
            model(x).sum().backward()
        optimizer.step()
        if job.is_main:
            print(sys.argv[1:], step.number)
"""


@pytest.mark.slow
def test_a_script_runs_with_its_own_arguments_and_loses_a_worker(job: ToyJob):
    script, faults = job.folder / "my train.py", job.folder / "faults.toml"
    script.write_text(SCRIPT)
    faults.write_text('[[fault]]\nwhat = "kill"\nranks = [1]\nstep = 100\nphase = "forward"\n')
    words = ["run", "--workers", "2", "--faults", str(faults), str(script), "--workers", "two words"]
    command = job.start([sys.executable, "-m", "elaswave.cli.main", *words], FORKED)
    assert job.ended(command) == 0
    shown = job.output(command)
    assert "['--workers', 'two words'] 2" in shown
    (recovery,) = recoveries(read_history(job.folder / "runs/latest"))
    told = [line for line in shown.splitlines() if line.startswith("elaswave: ")]
    _, died, recovered, _ = (line for line in told if "rank 1 joined" not in line)  # the job may end before that
    assert re.fullmatch(r"elaswave: rank 1 \(pid \d+\) died: SIGKILL", died)
    assert recovered.startswith("elaswave: recovered in ")
    assert f"; step 100 ended {duration(recovery.mttr_s)} after the failure" in recovered
    assert "view" not in shown
    assert "\x1b" not in shown, "plain lines where there is no terminal"
    assert re.search(r"elaswave: finished; see: \S*elaswave report runs/", shown)


@pytest.mark.slow
def test_a_script_that_imports_elaswave_and_joins_no_job_is_told_so(job: ToyJob):
    (job.folder / "alone.py").write_text("import elaswave\n")
    command = job.start([sys.executable, "-m", "elaswave.cli.main", "run", "--workers", "2", "alone.py"], FORKED)
    assert job.ended(command) == 2
    assert "each of 2 workers did so on its own" in job.output(command)
