"""While the storage of the run folder fails or stalls, a job restarts, replaces and stops as it would otherwise."""

import os
import signal
import sys

import pytest
from support import warm
from support.launch_job import ToyJob

SITE = """
import os
from support.stalls import take_down
take_down(os.environ["ELASWAVE_RUNS"], "outage")
"""
PLAIN = """
import os, pathlib, signal, time, torch.distributed as dist
signal.signal(signal.SIGTERM, lambda *_: (pathlib.Path("saved").touch(), os._exit(0)))
dist.init_process_group("gloo")
start = os.environ["TORCHELASTIC_RESTART_COUNT"]
if start == "0":
    pathlib.Path("outage").write_text({kind!r})
    os.kill(os.getpid(), signal.SIGKILL)
if start == "1":
    raise KeyError("unforeseen")
pathlib.Path("ready").touch()
time.sleep(600)
"""
LOOP = """
import os, pathlib, time, torch, elaswave as ew
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters())
loader = torch.utils.data.DataLoader(torch.randn(12, 4))
outage, killed = pathlib.Path("outage"), pathlib.Path("killed")
with ew.join() as job:
    job.keep(model, optimizer)
    if job.is_main:  # so that it needs a successor
        print("begins")
    for step in job.steps(loader, batches_per_step=4, steps=2000):
        if step.number == {first_step} and not killed.exists():
            outage.touch()
        if step.number == 4 and job.rank == {victim} and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), 9)
        for x in step:
            model(x).square().sum().backward()
            step.log(of_victim=job.rank == {victim})
        optimizer.step()
        time.sleep(0.05)
        if step.number == 30 and job.rank != {victim}:
            pathlib.Path("ready").touch()
        if step.number > 30 and step.total("of_victim"):  # a member may still lack the state
            break
print("ends with", job.size, "workers")
"""


def start(job: ToyJob, script: str, *options: str):
    (job.folder / "script.py").write_text(script)
    (job.folder / "site").mkdir()
    (job.folder / "site" / "sitecustomize.py").write_text(SITE)
    paths = os.pathsep.join([str(job.folder / "site"), str(warm.TESTS), str(warm.TESTS.parent)])
    command = [sys.executable, "-m", "elaswave.cli.main", "run", *options, "script.py"]
    return job.start(command, {"PYTHONPATH": paths, "ELASWAVE_FORK_SERVER": "1"})


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fails", "stalls"])
def test_a_script_with_its_own_processes_restarts_and_stops(kind, job: ToyJob):
    launcher = start(job, PLAIN.format(kind=kind), "--workers=1")
    job.wait_until((job.folder / "ready").exists)
    launcher.terminate()
    job.wait_until((job.folder / "saved").exists)
    (job.folder / "outage").unlink()
    assert job.ended(launcher) == 128 + signal.SIGTERM, job.story()
    shown = job.output(launcher)
    assert shown.count("Traceback") == 1, shown
    assert "ended with an error:" in shown, "the agent has got the worker's report"


@pytest.mark.slow
@pytest.mark.draw(1, always=["1-1-0"])
@pytest.mark.parametrize(("first_step", "victim", "spares"), [(1, 1, 0), (3, 1, 1), (3, 0, 0)])
def test_survivors_live_on_and_a_replacement_waits_for_the_storage(first_step, victim, spares, job: ToyJob):
    launcher = start(job, LOOP.format(first_step=first_step, victim=victim), "--workers=2", f"--spares={spares}")
    job.wait_until(lambda: (job.folder / "ready").exists() or "wait for a new main worker" in job.output(launcher))
    (job.folder / "outage").unlink()
    assert job.ended(launcher, 150) == 0, job.story()
    shown = job.output(launcher)
    assert shown.count("ends with 2 workers") == 2, shown
    assert shown.count("died") == 1, shown
    assert "Traceback" not in shown, shown
    assert (job.folder / "runs" / "latest" / "began").exists()
