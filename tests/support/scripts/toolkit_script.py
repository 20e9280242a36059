"""An unedited Accelerate script that leaves its loop to an installed toolkit. The rank VICTIM dies in step 5.

With WIDTH, the toolkit's trainer averages so many weights on the main worker; each step adds 1 to them.
"""

import os
import signal
from pathlib import Path

import torch
from accelerate import Accelerator
from support.library import Trainer, train
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader


def compute(x):
    if x[0] == 16 + 2 * int(os.environ["VICTIM"]) and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    accelerator.backward(-model(torch.ones(layer.in_features)).sum())
    optimizer.step()
    optimizer.zero_grad()
    return x.sum().item()


accelerator = Accelerator(cpu=True)
layer = torch.nn.Linear(int(os.environ.get("WIDTH", "1")), 1)
for parameter in layer.parameters():
    torch.nn.init.zeros_(parameter)
trainer = Trainer(AveragedModel(layer) if accelerator.is_main_process else None)
optimizer = torch.optim.SGD(layer.parameters(), 1.0)
model, optimizer, loader = accelerator.prepare(layer, optimizer, DataLoader(torch.arange(24.0), 2))
results = {}
if "WIDTH" in os.environ:
    trainer.train(loader, compute, layer)
    if accelerator.is_main_process:
        results = {"total": trainer.total, "count": int(trainer.average.n_averaged)}
        results |= {name: value.max().item() for name, value in trainer.average.module.named_parameters()}
else:
    total = torch.tensor([train(loader, compute)])
    results["totals"] = accelerator.gather(total).tolist()
assert Path("died").exists()
for name, value in results.items():
    accelerator.print(f"RESULT {name} = {value};", flush=True)
accelerator.end_training()
