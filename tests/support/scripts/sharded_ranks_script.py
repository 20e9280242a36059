"""An unedited Accelerate script with a sharded model, whose ranks keep sums of their own.

DIE=place:rank:body,... kills each of these ranks once. STAYS_AWAY=1 keeps replacements from joining.
FORM=next takes the batches by `next`; FORM=shifts advances a second iterator in the loop's body.
USES_TORCH=1 also calls a collective of torch after each epoch.
The gradients of step 1 are tiny, so the scales of the sums fit neither there nor in step 2.
"""

import itertools
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from support.library import Meter
from torch import nn
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.data import DataLoader

FORM = os.environ.get("FORM")


def die(place):
    order = f"{place}:{accelerator.process_index}:{bodies}"
    # A replay can write only to the run folder.
    mark = Path(os.environ["ELASWAVE_RUN_FOLDER"] if place == "epoch" else "", f"died {order}")
    if order in os.environ.get("DIE", "").split(",") and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def by_next(batches):
    for _ in range(len(loader)):
        yield next(batches)


def say(key, value):
    accelerator.print(f"RESULT {key} = {accelerator.gather(value).tolist()};", flush=True)


if os.environ.get("STAYS_AWAY") and any(Path().glob("died*")):
    signal.pause()
plugin = FullyShardedDataParallelPlugin(auto_wrap_policy=ModuleWrapPolicy({nn.Linear}))
accumulated = int(os.environ.get("ACCUMULATE", "2"))
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulated, fsdp_plugin=plugin)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 4))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.randn(72, 8), 4))
bodies = 0
updates = 0
losses = []
meter = Meter()
shifts = itertools.count()
for epoch in range(2):
    total = torch.zeros(1)
    die("epoch")
    for x in by_next(iter(loader)) if FORM == "next" else loader:
        bodies += 1
        meter.update(x.sum().item())
        print("BODY;", flush=True)  # noqa: T201
        shift = 0.1 * next(shifts) if FORM == "shifts" else 0.0
        with accelerator.accumulate(model):
            die("batch")
            loss = (model(x) - x[:, :4].sin() - shift).square().mean()
            total += loss.detach()
            accelerator.backward(loss * (1.0 if updates else 1e-9))
            optimizer.step()
            optimizer.zero_grad()
        updates += accelerator.sync_gradients
        die("tail")
        losses.append(loss.item())
        if bodies == 10 and accelerator.sync_gradients:
            break
    say(f"totals {epoch}", total)
    if os.environ.get("USES_TORCH"):
        dist.all_gather_object([None] * accelerator.num_processes, bodies)
say("bodies", torch.tensor([bodies]))
say("meters", torch.tensor([meter.count, meter.sum]))
say("losses", torch.tensor(losses))
weights = [getattr(weight, "full_tensor", weight.detach)().flatten() for weight in model.parameters()]
accelerator.print(f"RESULT weights = {torch.cat(weights).tolist()};", flush=True)
accelerator.end_training()
