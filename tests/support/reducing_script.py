"""An unedited Accelerate script whose variables are equal between two steps, but not behind the backward pass.

DIE=place:step,... kills rank 0 once at each of these.
"""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader


def die(place):
    order = f"{place}:{step}"
    is_due = order in os.environ.get("DIE", "").split(",") and accelerator.process_index == 0
    if is_due and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model = nn.Linear(8, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
rows = torch.randn(40 * accelerator.num_processes, 8)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(rows, 4))
for step, x in enumerate(loader, 1):
    loss = model(x).square().mean()
    accelerator.backward(loss)
    norm = accelerator.clip_grad_norm_(model.parameters(), 0.1).item()
    count = torch.tensor(len(x))
    total = loss.detach().clone()
    alarm = torch.tensor(int(step == 6 and accelerator.process_index == 0))
    late = x.sum()
    printed = loss.item()
    die("count")
    dist.all_reduce(count)
    dist.all_reduce(total)
    die("alarm")
    dist.all_reduce(alarm)
    optimizer.step()
    optimizer.zero_grad()
    die("late")
    late = accelerator.reduce(late)
    results = [norm, count.item(), total.item(), alarm.item(), late.item(), printed]
    accelerator.print(f"RESULT step {step} = {results};", flush=True)
    printed = None
accelerator.end_training()
