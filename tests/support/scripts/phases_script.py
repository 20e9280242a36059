"""Trains a pipeline in two phases, each with an `ew.join` of its own, and prints what the main worker has found.

`DIE` names where rank 0 dies after a loop, and rank 1 within the second.
"""

import os
import sys

import torch
from support.habits.run import Points, wait_until
from support.replaced import die
from torch import nn

import elaswave as ew

torch.manual_seed(0)
net = nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.1), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
results = []
for phase, lr in enumerate([0.1, 0.02]):
    with ew.join(ew.load_config(None, ["--training.steps=5", "--run.progress=false", *sys.argv[1:]])) as job:
        model = job.pipeline(net, Points(), loss=nn.CrossEntropyLoss())
        optimizer = job.shard(torch.optim.AdamW(net.parameters(), lr=lr), model)
        losses = []
        for attempt in job.attempts():
            with attempt:
                if attempt.step == 2 and "DIE" in os.environ:
                    wait_until(lambda: job.member.client.ready_spares, job)
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                losses.append(attempt.loss)
                if job.rank == 1 and phase == 1:
                    die("loop", attempt.step)
        if job.rank == 0:
            die("after", phase)
        results.append([attempt.step, losses, net[0].weight.norm().item()])
    net[0].requires_grad_(False)
if job.is_main:
    sys.stdout.write(f"results {results}\n")
