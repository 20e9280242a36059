"""A loop that gives all its state to the job, and tells at its end what elaswave has patched and looked into."""

import json
import os
import random
import sys

import numpy as np
import torch
from support import patches
from support.replaced import await_members
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew

inspections = patches.note_inspections()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
noise = random.Random(1)
generators = noise, torch.Generator().manual_seed(1), np.random.default_rng(1), np.random.RandomState(1)
progress = {"loss_sum": 0.0}

with ew.join() as job:
    job.keep(model, optimizer, progress, *generators)
    for step in job.steps(DataLoader(torch.randn(96, 4), 4, shuffle=True), batches_per_step=4, epochs=9):
        for x in step:
            loss = (model(x) - noise.random() - step.once(lambda: 1.0)).square().mean()
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        progress["loss_sum"] += step["loss"]
        draws = torch.rand(1, generator=generators[1]).item(), *(generators[index].random() for index in (0, 2, 3))
        model[2].bias.data += 0.01 * sum(draws)
        if str(step.number) in os.environ.get("COMPLETE_AT", "").split():
            await_members(job, 3)
        if step.number == 14:
            break

bits = [progress, [parameter.tolist() for parameter in model.parameters()]]
found = {"patches": patches.in_use(), "undeclared": patches.undeclared_changes(), "frames": sorted(inspections)}
sys.stdout.write(f"END {json.dumps({'bits': bits, **found})}\n")
