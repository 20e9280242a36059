"""A loop whose script has state of its own; HABIT makes one worker compute something else than the others."""

import hashlib
import os
import random
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

HABIT = os.environ.get("HABIT", "")
STEPS = int(os.environ.get("STEPS", "24"))
SLOW_UNTIL = os.environ.get("SLOW_UNTIL")  # a file; so long steps wait for new workers
IS_SHARDED = "SHARDED" in os.environ
HAS_PARTNERS = os.environ.get("SHARDED") == "partners"

if IS_SHARDED:
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

if HABIT == "sums" and os.environ.get("LOCAL_RANK") == "1":
    from elaswave.state.numerics.audit import SumAudit

    add_total = SumAudit.add_total
    SumAudit.add_total = lambda audit, ranges, sums: add_total(audit, ranges, sums.bitwise_xor_(sums.sign() << 40))

if HABIT == "faulty" and os.environ.get("LOCAL_RANK") == "1":
    from elaswave.faults.kinds import Wrong
    from elaswave.faults.wrong_results import set_faults

    set_faults(torch.device("cpu"), [Wrong()])

torch.manual_seed(0)
inputs = torch.randn(512, 16)
data = TensorDataset(inputs, (inputs @ torch.randn(16, 4)).argmax(1))
processes = {"num_workers": 1, "multiprocessing_context": "fork"} if os.environ.get("LOADERS") == "1" else {}
loader = DataLoader(data, batch_size=8, shuffle=True, **processes)
if HABIT == "unseeded":
    torch.seed()
model = nn.Sequential(nn.Linear(16, 48), nn.ReLU(), nn.Dropout(0.1), nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, 4))
losses = []
best = float("inf")
scale = 1.0


class Clamping(torch.optim.AdamW):
    """Changes a few weights by way of the model, so that holders of copies can't follow."""

    def step(self):
        super().step()
        model[5].bias.data.clamp_(max=0.0)


with ew.join(ew.load_config(None, sys.argv[1:])) as job:
    if IS_SHARDED:
        mesh = job.mesh(tp=2) if HAS_PARTNERS else None
        if mesh:
            parallelize_module(model, mesh["tp"], {"3": ColwiseParallel(), "5": RowwiseParallel()})
        for part in (model[0], model[3], model):
            fully_shard(part, mesh=mesh and mesh["dp"])
    optimizer = (Clamping if HABIT == "clamps" else torch.optim.AdamW)(model.parameters(), lr=3e-3)
    if HABIT == "whole":  # each parameter is stepped by one worker
        optimizer = torch.optim.Adafactor(model.parameters())
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=6, steps=STEPS):
        for x, y in step:
            loss = F.cross_entropy(model(x), y) * scale
            if HABIT == "main" and job.is_main:
                loss = loss * 1.01
            if HABIT == "noisy" and step.number == 3:
                loss = loss * (1 + random.SystemRandom().random())
            if HABIT == "hiccup" and step.number == 8 and job.rank == 1 and not os.environ.get("HAS_HICCUPED"):
                os.environ["HAS_HICCUPED"] = "1"
                loss = loss * 1.01
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(step["loss"])
        if step["loss"] < best:  # nobody keeps this, nor the list
            best = step["loss"]
        else:
            optimizer.param_groups[0]["lr"] *= 0.9
        if HABIT == "stale":
            scale *= 0.999
        if HABIT == "writes" and job.is_main and step.number == 5:
            with torch.no_grad():
                model[0].weight[0, 0] = 0.0
        if SLOW_UNTIL and not Path(SLOW_UNTIL).exists():
            time.sleep(0.05)
    if job.is_main:
        sys.stdout.write(f"bits {hashlib.sha256(repr(losses).encode()).hexdigest()[:16]} of {len(losses)} losses\n")
