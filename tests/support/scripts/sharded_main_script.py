"""An unedited Accelerate script with a sharded model, whose main process writes to a log that only it has opened.

DIE=place kills the first main process there: behind `epoch 0`, or at the `end`. Behind an epoch, all need its file.
"""

import os
import signal
from pathlib import Path

import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from torch.utils.data import DataLoader


def write(place):
    if os.environ.get("DIE") == place and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    log.write(f"{place}: {steps} steps, {total.item()}\n")
    Path(place).touch()


accelerator = Accelerator(cpu=True, fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2))
if accelerator.is_main_process:
    log = Path("log").open("w", buffering=1)  # noqa: SIM115
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.randn(24, 4), 4))
steps = 0
total = torch.zeros(())
for epoch in range(2):
    for x in loader:
        loss = (model(x) - x.sin()).square().mean()
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        total += loss.detach()
        steps += 1
    if accelerator.is_main_process:
        write(f"epoch {epoch}")
    accelerator.wait_for_everyone()
    assert Path(f"epoch {epoch}").exists()
if accelerator.is_main_process:
    write("end")
accelerator.end_training()
