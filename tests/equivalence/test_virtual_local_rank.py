"""With torchrun's `--virtual-local-rank`, LOCAL_RANK is 0 in all workers, and each sees one GPU."""

import pytest
from support import pretended
from support.torchrun_job import ROOT, TrainJob

OWN_LOOP = """
import os, time
from pathlib import Path
import torch
import elaswave as ew

torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(12, 4))
with ew.join() as job:
    model = torch.nn.Linear(4, 1).to(job.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=3, steps=2000):
        for x in step:
            model(x.to(job.device)).square().sum().backward()
        optimizer.step()
        time.sleep(0.1)
        variables = " ".join(os.environ[name] for name in ("RANK", "LOCAL_RANK", "CUDA_VISIBLE_DEVICES"))
        print(f"{os.getpid()} has {variables}.", flush=True)
"""
ENVIRONMENT = {"CUDA_VISIBLE_DEVICES": "4,5,6", "ELASWAVE_SPARES": "1"}


@pytest.mark.parametrize("has_accelerator", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_standby_gets_the_rank_and_the_gpu_of_a_killed_worker(job: TrainJob, has_accelerator: bool):
    (job.folder / "loop.py").write_text(OWN_LOOP)
    environment = ENVIRONMENT | (pretended.environment() if has_accelerator else {})
    agent = job.torchrun(3, options=["--virtual-local-rank"], command=["loop.py"], environment=environment)
    job.wait("spare", what="ready")
    job.replace_one(3)
    views = [event["members"] for event in job.events if event["kind"] == "view"]
    for rank, _, pid in views[-1]:
        job.wait_output(agent, f"{pid} has {rank} 0 {4 + rank}.")
    assert views[-1][1][2] in [event["pid"] for event in job.events if event["kind"] == "spare"]
    job.poll()
    assert max(len(event["members"]) for event in job.events if event["kind"] == "view") == 3


@pytest.mark.slow
def test_an_unedited_script_keeps_its_workers_and_reads_its_virtual_rank(job: TrainJob):
    code = {
        "DURING": "step == 5 and os.environ['RANK'] == '1' and die_once(); step == 8 and wait_for_two()",
        "AFTER": "print('has', *map(os.environ.get, ['RANK', 'CUDA_VISIBLE_DEVICES']), os.environ['LOCAL_RANK'])",
    }
    command = [str(ROOT / "tests/support/scripts/around_training_script.py"), "accelerate", "12"]
    agent = job.torchrun(2, options=["--virtual-local-rank"], command=command, environment=ENVIRONMENT | code)
    assert job.ended(agent) == 0, job.story()
    assert (job.folder / "died").exists()
    assert "has 0 4 0" in job.output(agent)
    assert "has 1 5 0" in job.output(agent)
    assert max(len(event["members"]) for event in job.events if event["kind"] == "view") == 2
