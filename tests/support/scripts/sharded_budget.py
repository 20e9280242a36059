"""Prints, as JSON, what the last step of a sharded model on the pretended accelerator has cost the first worker."""

import json
import sys
from collections import Counter

import pretend
import support.pretended_nodes  # noqa: F401
import torch
from support.gloo_for_nccl import Nccl
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device_copies import copy_to_device
from elaswave.communicator.group import Group
from elaswave.communicator.torch_group import TorchGroup

UNITS, WIDTH, BATCHES = 3, 32, 2  # batches: of each worker
used = Counter()


def count_calls(owner, method, name, size=lambda *tensors: 0):
    inner = getattr(owner, method)

    def counted(self, *arguments):
        used.update({name: 1, f"bytes of {name}": size(*arguments)})
        return inner(self, *arguments)

    setattr(owner, method, counted)


def leave_out(owner, method):
    """What the stand-in for NCCL takes through the host doesn't count."""
    inner = getattr(owner, method)

    def uncounted(self, *arguments):
        used.update(of_device())
        inner(self, *arguments)
        used.subtract(of_device())

    setattr(owner, method, uncounted)


def of_device():
    counts = pretend.counts()
    return {"hidden waits": counts.waits, "waits": counts.drains, "bytes to the host": counts.bytes_out}


for method in ("barrier", "all_gather", "reduce_bytes", "all_reduce", "broadcast"):
    count_calls(Group, method, "agreements")
count_calls(Nccl, "all_gather_single", "gathers", lambda whole, part: whole.nbytes)
count_calls(Nccl, "reduce_scatter_single", "reductions", lambda part, whole: whole.nbytes)
count_calls(Nccl, "send", "sends", lambda tensors, *_: tensors[0].nbytes)
for method in ("all_gather", "reduce_scatter", "shift"):
    leave_out(TorchGroup, method)

torch.manual_seed(0)
loader = DataLoader(torch.randn(64, WIDTH), 4)
# Inspections of the script come now and then, by the clock, and are no cost of every step.
with ew.join(ew.load_config(None, ["--elasticity.script_state=replay"])) as job:
    model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH)) for _ in range(UNITS)))
    for module in (*model.to(job.device), model):
        fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters())
    job.keep(model, optimizer)
    costs, by_nccl = [], 0
    for step in job.steps(loader, batches_per_step=2 * BATCHES, steps=1000):
        costs.append(Counter(of_device()))
        costs[-1].update(used)
        by_nccl += used["gathers"] > 1
        # all begin to use NCCL together; in steps that are a power of two, a batch is computed twice
        if by_nccl > 2 and (step.number - 1).bit_count() > 1:
            break
        for x in step:
            model(copy_to_device(x, job.device)).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
    if job.is_main:
        sys.stdout.write(f"costs {json.dumps(costs[-1] - costs[-2])}\n")
