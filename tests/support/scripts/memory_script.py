"""A sharded loop on pretended accelerators with `ROOM` bytes for each parameter of half of the model.

With `UNEDITED` it stands for the script of a framework. `CONTAINER` is the host's limit, for each of all parameters.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

import pretend
import torch
from support.replaced import await_members, die
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base import limits
from elaswave.launch.worker.status import this_worker

LAYERS, WIDTH = 8, 256
ELEMENTS = LAYERS * WIDTH**2

this_worker.is_unedited = "UNEDITED" in os.environ
if container := os.environ.get("CONTAINER"):
    limits.memory_limit = lambda: int(container) * ELEMENTS
torch.manual_seed(0)
loader = DataLoader(torch.randn(12, WIDTH), 2)
with ew.join() as job:
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    for module in (*model.to(job.device), model):
        fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    job.keep(model, optimizer)
    if (room := os.environ.get("ROOM")) and os.environ.get("LOCAL_RANK") == "1":  # the smallest device decides
        pretend.limit_memory(int(float(room) * ELEMENTS / 2))
    for step in job.steps(loader, batches_per_step=4, steps=3):
        for x in step:
            (model(x.to(job.device)).float() - 0.5).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if os.environ.get("LOCAL_RANK") == "1":
            die("step", step.number)
        if "DIE" in os.environ and not job.member.engine.has_lost_member:
            await_members(job, 2)
    weights = b"".join(weight.detach().full_tensor().cpu().numpy().tobytes() for weight in model.parameters())
    result = {"bits": hashlib.sha256(weights).hexdigest(), "position": job.position}
    if job.is_main:
        Path(sys.argv[1]).write_text(json.dumps(result))
