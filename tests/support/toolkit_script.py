"""An unedited Accelerate script that leaves its loop to an installed toolkit. DIE=body kills rank 1 once."""

import os
import signal
from pathlib import Path

import torch
from accelerate import Accelerator
from support.library import train
from torch.utils.data import DataLoader


def compute(x):
    global bodies
    bodies += 1
    if str(bodies) == os.environ.get("DIE") and accelerator.process_index == 1 and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    accelerator.backward((model(x) - x.sin()).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    return x[:, 0].sum().item()


accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.arange(24.0)[:, None], 2))
bodies = 0
total = torch.tensor([train(loader, compute)])
accelerator.print(f"RESULT totals = {accelerator.gather(total).tolist()};", flush=True)
accelerator.end_training()
