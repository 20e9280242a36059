"""An unedited Accelerate script that counts its steps itself. Its weights depend on that count.

FORM=next takes the batches from an endless generator, and FORM=for by a plain loop. DIE=step,... kills rank 1 there.
"""

import hashlib
import os
import signal
from pathlib import Path

import torch
from accelerate import Accelerator
from support.replay_cases import inspect_regularly
from torch.utils.data import DataLoader
from tqdm import trange

STEPS = int(os.environ["STEPS"])
ACCUMULATION = int(os.environ.get("ACCUMULATION", "1"))
EPOCH_STEPS = int(os.environ.get("EPOCH_STEPS", STEPS))
if "BY_CLOCK" not in os.environ:
    inspect_regularly()

torch.manual_seed(0)
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
model = torch.nn.Linear(4, 1)
loader = DataLoader(torch.randn(4 * ACCUMULATION * EPOCH_STEPS, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.01), loader)
total = 0.0
vocabulary = dict.fromkeys(range(2000))


def endless(loader):
    while True:
        yield from loader


def take_batch():
    return next(batches)


def train_on(x, step):
    global total
    marker = Path(f"died-{step}")
    if str(step) in os.environ.get("DIE", "").split(",") and accelerator.process_index == 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    with accelerator.accumulate(model):
        loss = (model(x) - step % 7).square().mean()
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    total += loss.item()


if os.environ["FORM"] == "next":
    batches = endless(loader)
    for step in trange(1, STEPS + 1, disable=not accelerator.is_main_process):
        for _ in range(ACCUMULATION):
            train_on(take_batch(), step)
else:
    for number, x in enumerate(loader):
        train_on(x, 1 + number // ACCUMULATION)

totals = accelerator.gather(torch.tensor([total], dtype=torch.float64)).tolist()
accelerator.print(f"\nbits {hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()[:12]} {totals}")
accelerator.end_training()
