"""Prints a line for each batch that a worker computes, and at the end its bits.

Usage: counted_script.py HABIT [settings]; `SHARDED` is `shards` or `replicas`. A replacement joins before step 6.
"""

import os
import sys

import torch
from support.replaced import await_members, die
from support.scripts.sharded_script import LENGTH, WORDS, Model, bits, loss_of
from torch.distributed import get_world_size, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew


def spoil_own_shard(gradient):
    """Change one element in the shard of rank 2, of which no survivor has had the sums."""
    spoiled = gradient.clone()
    spoiled.chunk(4)[2][0, 0] += 1e-6
    return spoiled


habit, *settings = sys.argv[1:]
torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randint(0, WORDS, (64, LENGTH + 1))), 4, shuffle=True)
with ew.join(ew.load_config(None, settings)) as job:
    model = Model()
    if sharding := os.environ.get("SHARDED"):
        mesh = job.mesh()["dp"]
        if sharding == "replicas":
            mesh = init_device_mesh("cpu", (2, get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
        for part in [*model.blocks, model]:
            fully_shard(part, mesh=mesh, reshard_after_forward=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=4, steps=7):
        loop = job.member.engine.loop
        if loop.is_catching_up:
            os.environ["IS_REPLACEMENT"] = "1"  # where no survivor's value takes its place
        if habit == "prefetches":
            model.unshard(async_op=True)
        for (ids,) in step:
            if not loop.is_catching_up:
                os.write(1, f"{'own' if loop.assignment.counts else 'extra'} batch of step {step.number}\n".encode())
                if not loop.assignment.counts:
                    die("check", step.number)
            scale = 1.01 if habit == "stale" and "IS_REPLACEMENT" in os.environ else 1.0
            if habit == "norm":
                scale = torch.nn.utils.get_total_norm([*model.blocks[0].parameters()]).item()
            loss = loss_of(model, ids) * scale
            if habit == "one-element" and "IS_REPLACEMENT" in os.environ:
                weight = next(weight for weight in job.member.engine.parameters_of_backward() if weight.ndim == 2)
                weight.register_hook(spoil_own_shard)
            loss.backward()
        optimizer.step()
        if job.rank == 2 and not loop.is_catching_up:
            die("update", step.number)
        if step.number == 5 and "SWAPS" not in os.environ and "MARKS" in os.environ:
            await_members(job, 4)
    sys.stdout.write(f"bits {bits(model, optimizer)}\n")
