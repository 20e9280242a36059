"""A short training with an error on some workers. Usage: failing_script.py PLACE."""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew

PLACE = sys.argv[1]


class Unloadable(nn.Linear):
    def load_state_dict(self, *_):
        raise ValueError("the script's error")


def reach(place, is_hit=True):
    if place == PLACE and is_hit:
        raise ValueError("the script's error")


def is_first_process_of(rank):
    return os.environ["RANK"] == str(rank) and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"


model = Unloadable(2, 1) if PLACE.startswith("start") else nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(torch.ones(8, 2))
with ew.join() as job:
    job.keep(model, optimizer)
    for loop in range(2):
        for step in job.steps(loader, batches_per_step=4, steps=10**6 if PLACE == "start of a long job" else 2):
            for x in step:
                reach("last batch", step.number == 4 and is_first_process_of(0))
                model(x).sum().backward()
            optimizer.step()
            reach("earlier step", step.number == 3 and is_first_process_of(0))
            reach("last step", step.number == 4 and job.is_main)
            if PLACE == "after break" and step.number == 3:
                break
        reach("between loops", loop == 0 and is_first_process_of(0))
        reach("main between loops", loop == 0 and PLACE.startswith("main") and job.is_main)
    reach("after loop", job.is_main)
    reach("after loop on one", is_first_process_of(0))
    reach("after break", job.is_main)
    if PLACE == "exit" and job.is_main:
        sys.exit("the script's error")
reach("after job", job.is_main)
