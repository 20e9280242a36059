"""A loop of one's own as people bring it to a cluster: it has arguments of its own, and says nothing of checkpoints."""

import argparse
import hashlib
import sys

import torch
from support.paced import pause
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.launch.worker.status import this_worker

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=40)
arguments = parser.parse_args()

torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(96, 4), torch.randn(96, 1)), batch_size=2, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=8, steps=arguments.steps):
        for x, y in step:
            (model(x) - y).pow(2).mean().backward()
        optimizer.step()
        if not this_worker.is_replaying:  # a new worker that paused like the others would never catch up with them
            pause(min(step.number, 16))
    if job.is_main:
        weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
        sys.stdout.write(f"bits {hashlib.sha256(weights).hexdigest()[:16]}\n")
