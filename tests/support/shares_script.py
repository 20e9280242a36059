"""An unedited Accelerate script that evaluates uneven rows after each epoch, and within the second one.

SHARDING=fsdp or zero2 shards its model; torchrun has no FSDP on CPUs, so it is compared with DDP.
DIE=place:rank:step kills a rank once.
"""

import json
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin
from torch import nn
from torch.utils.data import DataLoader


def die(place):
    order = f"{place}:{accelerator.process_index}:{step}"
    if order == os.environ.get("DIE") and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def say(key, value):
    os.write(1, f"RESULT {key} = {json.dumps(value)};\n".encode())


def evaluate():
    model.eval()
    errors = []
    sums = torch.zeros(2)
    for x in validation:
        with torch.no_grad():
            error = (model(x) - x.sin()).square().mean(1)
        errors += accelerator.gather_for_metrics(error).tolist()
        sums += torch.stack([error.sum(), torch.tensor(len(x))])
        die("evaluation")
    own_mean = (sums[0] / len(validation)).item()
    die("sums")
    totals = accelerator.reduce(sums.clone(), "sum")
    dist.all_reduce(sums)
    say(f"mean {step} of {accelerator.process_index}", own_mean)
    if accelerator.is_main_process:
        say(f"evaluation {step}", [errors, totals.tolist(), sums.tolist()])
    model.train()


PLUGINS = {
    "": dict,
    "fsdp": lambda: {"fsdp_plugin": FullyShardedDataParallelPlugin(fsdp_version=2)},
    "zero2": lambda: {"deepspeed_plugin": DeepSpeedPlugin(zero_stage=2)},
}
accelerator = Accelerator(cpu=True, **PLUGINS[os.environ.get("SHARDING", "")]())
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loaders = DataLoader(torch.randn(36, 6), 4), DataLoader(torch.randn(17, 6), 4)
model, optimizer, loader, validation = accelerator.prepare(model, optimizer, *loaders)
step = 0
for _ in range(3):
    for x in loader:
        die("batch")
        accelerator.backward((model(x) - x.sin()).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if accelerator.sync_gradients:
            step += 1
            if step == 4:
                evaluate()
    evaluate()
accelerator.end_training()
