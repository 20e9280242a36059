"""A script as people write them: nothing but the model and its optimizer is given to the job.

It empties its folder, logs on the main worker, registers a hook midway, reads a second loader, changes its schedule,
and stops early by the loss of an evaluation. Prints a digest of everything.
"""

import ctypes
import hashlib
import itertools
import os
import sys
from pathlib import Path

import torch
from support.replaced import await_members
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset
from tqdm import tqdm

import elaswave as ew

OUT = Path(os.environ["OUT"])
open_past_sandbox = ctypes.CDLL("libc.so.6").open
os.write(open_past_sandbox(bytes(OUT / "starts"), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666), b"line 1\n")

torch.manual_seed(0)
inputs = torch.randn(96, 4)
tqdm.get_lock()  # as any progress bar does; it starts the resource tracker of `multiprocessing`
targets = inputs.prod(1, keepdim=True)
loader = DataLoader(TensorDataset(inputs, targets), 4, shuffle=True)
extra = itertools.cycle(DataLoader(TensorDataset(inputs[:20], targets[:20]), 4))
model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
best, lowest, history = float("inf"), float("inf"), []

with ew.join(ew.load_config(None, ["--run.progress=false", *sys.argv[1:]])) as job:
    job.keep(model, optimizer)
    for old in OUT.glob("model-*.pt"):
        if "RESUMES" not in os.environ:
            old.unlink()
    if job.is_main:
        log = (OUT / "log.csv").open("a" if "RESUMES" in os.environ else "w", buffering=1)
    for count, step in enumerate(job.steps(loader, batches_per_step=6, epochs=50), 1):
        more_x, more_y = next(extra)
        for x, y in step:
            loss = mse_loss(model(x), y) + 0.1 * mse_loss(model(more_x), more_y)
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        schedule.step()
        if count == 2:
            model[1].register_forward_hook(lambda module, inputs, output: 0.9 * output)
            model[0].bias.requires_grad_(False)
        if count == 3:
            schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
        if job.is_main:
            log.write(f"{count},{step['loss']}\n")
            lowest = min(lowest, step["loss"])
        if str(count) in os.environ.get("COMPLETE_AT", "").split():
            await_members(job, 3)
        if step.ends_epoch:
            with torch.no_grad():
                error = mse_loss(model(inputs), targets)
            history.append(error.item())
            if error < best:
                best = error.item()
                job.save(OUT / f"model-{step.epoch}.pt", model.state_dict())
            if len(history) == 5:
                break
    if job.is_main:
        sys.stdout.write(f"lowest {lowest}\n")
bits = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in model.parameters())).hexdigest()[:16]
sys.stdout.write(f"bits {bits} count {count} best {best} history {history}\n")
