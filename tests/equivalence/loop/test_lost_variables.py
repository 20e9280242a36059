"""A large variable outlives the main worker; one that a failure has cost stops the job, and its resume."""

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
with ew.join() as job:
    fully_shard(net)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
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
KILL = [([0], "forward", 5)]


@pytest.mark.slow
@pytest.mark.parametrize("loop", [OWN_LOOP, SHARDED, PIPELINE], ids=["own loop", "sharded", "pipeline"])
def test_the_next_main_worker_has_it(loop, tmp_path):
    (script := tmp_path / "train.py").write_text(START + loop)
    assert "total 4;" in run_to_end(tmp_path, 2, [str(script)], {}, faults=KILL)
    assert not [*tmp_path.rglob("succession/values/*")]


@pytest.mark.slow
def test_a_job_that_has_lost_it_saves_and_stops_and_resumes_only_if_it_may_be_lost(tmp_path):
    no_room = "from elaswave.script.variables.capture import value_files\nvalue_files.ROOM = 2**60\n"
    (script := tmp_path / "train.py").write_text(no_room + START + OWN_LOOP)
    stopped = run_to_end(tmp_path, 2, [str(script)], {}, faults=KILL, status=None)
    assert "has cost the true total" in stopped, stopped
    (checkpoint,) = {*re.findall(r"--checkpoint.resume=([^\s']+)", stopped)}
    resume = f"--checkpoint.resume={tmp_path / checkpoint}"
    refused = run_to_end(tmp_path, 2, [str(script)], {"ELASWAVE_SETTINGS": resume}, status=None)
    assert "has cost the true total" in refused, refused
    allowed = run_to_end(tmp_path, 2, [str(script)], {"ELASWAVE_SETTINGS": f"{resume} --elasticity.may_lose=total"})
    assert "goes on without the true total" in allowed, allowed
