"""An unedited Accelerate script with a sharded model, whose ranks keep sums of their own.

DIE=place:rank:body,... kills each of these ranks once. STAYS_AWAY=1 keeps replacements from joining.
"""

import os
import signal
from pathlib import Path

import torch
from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin
from torch import nn
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.data import DataLoader


def die(place):
    order = f"{place}:{accelerator.process_index}:{bodies}"
    if order in os.environ.get("DIE", "").split(",") and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def say(key, value):
    accelerator.print(f"RESULT {key} = {accelerator.gather(value).tolist()};", flush=True)


if os.environ.get("STAYS_AWAY") and any(Path().glob("died*")):
    signal.pause()
if os.environ.get("ZERO"):
    plugin = {"deepspeed_plugin": DeepSpeedPlugin(zero_stage=2)}
else:
    plugin = {"fsdp_plugin": FullyShardedDataParallelPlugin(auto_wrap_policy=ModuleWrapPolicy({nn.Linear}))}
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, **plugin)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 4))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.randn(72, 8), 4))
bodies = 0
losses = []
for epoch in range(2):
    total = torch.zeros(1)
    for x in loader:
        bodies += 1
        with accelerator.accumulate(model):
            die("batch")
            loss = (model(x) - x[:, :4].sin()).square().mean()
            total += loss.detach()
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        die("tail")
        losses.append(loss.item())
        if bodies == 10:
            break
    say(f"totals {epoch}", total)
say("bodies", torch.tensor([bodies]))
say("losses", torch.tensor(losses))
accelerator.end_training()
