"""A script for torchrun that knows nothing of elaswave, and goes on with any number of processes: `ddp|fsdp STEPS`."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

BATCH = 24
kind, steps = sys.argv[1], int(sys.argv[2])
newest = Path("newest")

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 24), torch.nn.Tanh(), torch.nn.Linear(24, 24)).double()
x, y = torch.randn(steps + 1, BATCH, 4).double(), torch.randn(steps + 1, BATCH, 24).double()
model = DistributedDataParallel(model) if kind == "ddp" else fully_shard(model, mesh=init_device_mesh("cpu", (size,)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

done = int(newest.read_text()) if newest.exists() else 0
if done:
    weights, moments = get_state_dict(model, optimizer)
    dcp.load({"weights": weights, "moments": moments}, checkpoint_id=f"snapshot-{done}")
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
for step in range(done + 1, steps + 1):
    (model(x[step, rank::size]) - y[step, rank::size]).pow(2).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0:
        weights, moments = get_state_dict(model, optimizer)
        dcp.save({"weights": weights, "moments": moments}, checkpoint_id=f"snapshot-{step}")
        if rank == 0:
            Path("aside").write_text(str(step))
            os.replace("aside", newest)
    if rank == 0:
        sys.stdout.write(f"step {step} with {size} processes\n")
    if not Path("hurry").exists():
        time.sleep(0.3)
loss = (model(x[0]) - y[0]).pow(2).mean().item()
if rank == 0:
    sys.stdout.write(f"loss {loss:.10f}\n")
dist.destroy_process_group()
