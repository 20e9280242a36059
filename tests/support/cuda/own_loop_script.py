"""A loop of one's own in bfloat16; each argument turns on one of its habits."""

import os
import sys

import torch
from support.cuda import course
from support.models.noisy_kernel import add_noise
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.communicator.torch_group import TorchGroup
from elaswave.launch.worker import arrival

is_first_of_rank_1 = (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == ("1", "0")
is_late = arrival.is_late()
previous = 0
torch.manual_seed(0)
loader = DataLoader(torch.randn(8 * course.STEPS, 8), 2, shuffle=True, pin_memory=True)
model = nn.Sequential(nn.Linear(8, 17), nn.Tanh(), nn.Dropout(0.2), nn.Linear(17, 8))
with ew.join() as job:
    if "full-cache" in sys.argv:
        torch.empty(course.CACHED_BYTES, dtype=torch.uint8, device=job.device)
    if "sharded" in sys.argv:
        policy = CPUOffloadPolicy() if "offload" in sys.argv else OffloadPolicy()
        for module in (model[0], model[3], model):
            fully_shard(module, mesh=job.mesh()["dp"], offload_policy=policy)
    else:
        model.to(job.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=4):
        for batch in step:
            x = batch.to(job.device, non_blocking=True)
            if "noise" in sys.argv and step.number > 1:
                x = add_noise(x)
            if "carried" in sys.argv:
                x = previous = x + previous / 2
            if "other-kernel" in sys.argv and is_late:  # as if its download had failed
                x = x.tanh()
            with torch.autocast("cuda", torch.bfloat16):
                if "strict" in sys.argv and step.number == course.STEPS - 1 and is_first_of_rank_1:
                    TorchGroup.all_gather = course.die
                output = model(x)
                if "strict" in sys.argv:
                    torch.distributions.Normal(output, 1)  # it refuses NaN, as DETR's loss does
                loss = nn.functional.mse_loss(output, x)
            if "silent" in sys.argv and step.number == course.STEPS - 1 and is_first_of_rank_1:
                TorchGroup.all_gather = course.die_with_open_sockets  # hosts meet just before each collective
            if "dies-in-sends" in sys.argv and step.number == course.KILL_AT and is_first_of_rank_1:
                TorchGroup.shift = course.die
            loss.backward()
            step.log(loss=loss)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        course.after_step(job, step.number)
    if "full-cache" in sys.argv:
        course.log("reserved", torch.cuda.memory_reserved())
