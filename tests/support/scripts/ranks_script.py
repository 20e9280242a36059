"""An unedited Accelerate script whose ranks need each other, and keep sums of their own.

DIE=place:rank:body,... kills each of these ranks once, up to DELAY_S later.
 FORM=next takes batches by `next`; NEGATIVES=1 makes the loss
depend on other ranks' samples; STAYS_AWAY=1 keeps replacements from joining; AWAITS_NODE=1 waits in the first step
until a further worker is ready.
"""

import hashlib
import os
import random
import signal
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator
from support.library import Meter
from torch import nn
from torch.utils.data import DataLoader

ROWS = int(os.environ.get("ROWS", "44"))
EPOCHS = int(os.environ.get("EPOCHS", "2"))


def die(place):
    order = f"{place}:{accelerator.process_index}:{bodies}"
    if order in os.environ.get("DIE", "").split(",") and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        if delay_s := float(os.environ.get("DELAY_S", "0")):
            threading.Timer(delay_s * random.Random(order).random(), os.kill, (os.getpid(), signal.SIGKILL)).start()
        else:
            os.kill(os.getpid(), signal.SIGKILL)


def say(key, value):
    accelerator.print(f"RESULT {key} = {value};", flush=True)


def loss_of(x):
    output = model(x)
    die("batch")
    loss = (output - x[:, :4].sin()).square().mean()
    if os.environ.get("NEGATIVES"):
        parts = [torch.zeros_like(output) for _ in range(accelerator.num_processes)]
        dist.all_gather(parts, output.detach())
        die("between")
        loss = loss / accelerator.reduce(x.abs().max(), "max") + (output @ torch.cat(parts).T).logsumexp(1).mean()
    return loss


def train_on(x):
    global bodies, own_sum
    x = x.to(device)
    bodies += 1
    with accelerator.accumulate(model):
        loss = loss_of(x)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    die("tail")
    if os.environ.get("AWAITS_NODE") and bodies == 2:
        from support.replaced import await_members

        await_members(accelerator.job, accelerator.num_processes + 1)
    own_sum += x.sum()
    losses.append(loss.item())
    meter.update(losses[-1])


if os.environ.get("STAYS_AWAY") and any(Path().glob("died*")):
    signal.pause()
accelerator = Accelerator(cpu=True, device_placement=False, gradient_accumulation_steps=2)
device = torch.accelerator.current_accelerator(check_available=True) or "cpu"
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 4)).to(device)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
loaders = DataLoader(torch.randn(ROWS, 8), 4), DataLoader(torch.randn(29, 8), 4)
model, optimizer, loader, validation = accelerator.prepare(model, optimizer, *loaders)
bodies = 0
own_sum = torch.zeros((), device=device)
losses = []
meter = Meter()
for epoch in range(EPOCHS):
    model.train()
    if os.environ.get("FORM") == "next":
        batches = iter(loader)
        for _ in range(len(loader)):
            train_on(next(batches))
    else:
        for x in loader:
            train_on(x)
    model.eval()
    outputs = []
    with torch.no_grad():
        for x in validation:
            outputs.append(accelerator.gather_for_metrics(model(x.to(device))))
            die("evaluation")
    say(f"evaluation {epoch}", [len(torch.cat(outputs)), torch.cat(outputs).sum().item()])
with accelerator.split_between_processes([*range(6)]) as part:
    say("parts", accelerator.gather(torch.tensor(part[0])).tolist())
say("bodies", accelerator.gather(torch.tensor(bodies)).tolist())
say("sums", accelerator.gather(own_sum).tolist())
say("meters", accelerator.gather(torch.tensor([meter.count, meter.sum])).tolist())
say("losses", accelerator.gather(torch.tensor(losses)).tolist())
weights = b"".join(part.cpu().numpy().tobytes() for part in model.state_dict().values())
say("digest", hashlib.sha256(weights).hexdigest())
accelerator.end_training()
