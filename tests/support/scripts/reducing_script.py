"""An unedited Accelerate script whose variables are equal between two steps, but not behind the backward pass.

DIE=place:step,... kills rank 0 once at each of these. FRAMEWORK=fabric uses Fabric instead.
COPIES=large treats the model as large, and COPIES=none as too large, for a copy of its gradients and weights.
"""

import os
import signal
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader


def die(place):
    order = f"{place}:{step}"
    is_due = order in os.environ.get("DIE", "").split(",") and rank() == 0
    if is_due and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def rank():
    return fabric.global_rank if is_fabric else accelerator.process_index


def clip():
    if is_fabric:
        return fabric.clip_gradients(model, optimizer, max_norm=0.1)
    return accelerator.clip_grad_norm_(model.parameters(), 0.1)


def largest_gradient():
    return max(parameter.grad.max() for parameter in model.parameters())


def score_of(x):
    weight = next(model.parameters())
    return (x @ (weight.detach() + weight.grad).T).sum().item()


torch.manual_seed(0)
model = nn.Linear(8, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
workers = int(os.environ["WORLD_SIZE"])
loader = DataLoader(torch.randn(40 * workers, 8), 4)
is_fabric = os.environ.get("FRAMEWORK") == "fabric"
if is_fabric:
    from lightning import Fabric

    framework = fabric = Fabric(accelerator="cpu", devices=workers, strategy="ddp")
    fabric.launch()
    model, optimizer = fabric.setup(model, optimizer)
    loader = fabric.setup_dataloaders(loader)
else:
    from accelerate import Accelerator

    framework = accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
copies = os.environ.get("COPIES")
if copies:
    limits = {"SMALL_BYTES": 0} | ({"HOST_BYTES_MAX": 0} if copies == "none" else {})
    vars(import_module("elaswave.integrations.ranks.step_copies")).update(limits)
scores = []
for step, x in enumerate(loader, 1):
    loss = model(x).square().mean()
    framework.backward(loss)
    largest = largest_gradient().item()
    scores.append(score_of(x))
    norm = clip()
    count = torch.tensor(len(x))
    total = torch.stack([loss.detach(), norm])
    alarm = torch.tensor(int(step == 6 and rank() == 0))
    late = x.sum() * norm
    printed = loss.item()
    die("norm")
    dist.all_reduce(norm)
    die("count")
    dist.all_reduce(count)
    dist.all_reduce(total)
    die("alarm")
    dist.all_reduce(alarm)
    optimizer.step()
    clipped = largest_gradient().item()
    scores.append(score_of(x))
    optimizer.zero_grad()
    die("late")
    late = fabric.all_reduce(late) if is_fabric else accelerator.reduce(late)
    results = [largest, norm.item(), count.item(), total.tolist(), alarm.item(), late.item(), printed]
    framework.print(f"RESULT step {step} = {results};", flush=True)
    printed = None
if copies != "none":
    framework.print(f"RESULT scores = {scores};", flush=True)
if not is_fabric:
    accelerator.end_training()
