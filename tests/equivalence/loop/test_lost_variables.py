"""A job of several workers refuses a large variable that a failure would lose, and a resumed run has all of it."""

import re

import pytest
from support.torchrun_job import run_to_end

START = """
import torch
from torch.distributed.fsdp import fully_shard
import elaswave as ew

data = torch.utils.data.TensorDataset(torch.ones(48, 2), torch.ones(48, 1))
net = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
total = torch.zeros(100_000)
"""
OWN_LOOP = """
optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
with ew.join() as job:
    job.keep(net, optimizer)
    for step in job.steps(torch.utils.data.DataLoader(data, 4), batches_per_step=2):
        for x, _ in step:
            net(x).sum().backward()
        optimizer.step()
        if job.is_main and step.number >= 3:
            total += 1
    if job.is_main:
        print(f"total {total.mean():.0f};")
"""
SHARDED = """
total = torch.zeros(5_000_000)
with ew.join() as job:
    fully_shard(net)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    job.keep(net, optimizer)
    for step in job.steps(torch.utils.data.DataLoader(data, 4), batches_per_step=2):
        for x, _ in step:
            net(x).sum().backward()
        optimizer.step()
        if step.number >= 3:
            total += 1
    print(f"total {total.mean():.0f};")
"""
PIPELINE = """
with ew.join(ew.load_config(None, ["--training.steps=6", "--training.train_batch_size=8"])) as job:
    model = job.pipeline(net, data, loss=torch.nn.MSELoss())
    optimizer = job.shard(torch.optim.SGD(net.parameters(), lr=0.01), model)
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
            if job.is_main and attempt.step >= 3:
                total += 1
    if job.is_main:
        print(f"total {total.mean():.0f};")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "told"),
    [(OWN_LOOP, "main worker changes total"), (SHARDED, "change total twice"), (PIPELINE, "main worker changes total")],
    ids=["own loop", "sharded", "pipeline"],
)
def test_the_job_ends_with_the_step_that_first_changes_it_and_loses_nothing(loop, told, tmp_path):
    (script := tmp_path / "train.py").write_text(START + loop)
    refused = run_to_end(tmp_path, 2, [str(script)], {}, status=None)
    assert told in refused, refused
    (checkpoint,) = {*re.findall(r"--checkpoint.resume=([^\s']+)", refused)}
    assert checkpoint.endswith("step-00000003"), refused
    settings = f"--checkpoint.resume={tmp_path / checkpoint} --elasticity.may_lose=total"
    assert "total 4;" in run_to_end(tmp_path, 2, [str(script)], {"ELASWAVE_SETTINGS": settings})
