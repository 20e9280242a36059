"""A healthy job with long evaluations and slow saves, to count false alarms of the hang detector. It needs few cycles.

    elaswave run --workers 3 --checkpoint.every_steps=50 job.py ROUNDS
    elaswave run --workers 3 ddp.py ROUNDS

A round takes about ten minutes. Every file in `stacks/` of the run folder is a false alarm.
"""

import os
import sys
import time

import torch
from torch.utils.data import TensorDataset

STEPS = 200  # of a round
PAUSES_S = {50: ("evaluate", 90), 100: ("save", 80), 150: ("evaluate", 300), 0: ("save", 20)}  # by step of a round

torch.manual_seed(0)
rounds = int(sys.argv[1])
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.AdamW(model.parameters())
data = TensorDataset(torch.randn(3 * STEPS * rounds, 64))


def evaluate(seconds):
    for _ in range(seconds // 5):
        until = time.process_time() + 0.05
        while time.process_time() < until:
            torch.ones(64, 64).sum()
        time.sleep(5)


def save(seconds):
    with open(f"saved-{os.getpid()}", "wb") as file:
        for _ in range(seconds):
            file.write(bytes(1 << 20))
            file.flush()
            os.fsync(file.fileno())
            time.sleep(1)


def compute(network, x):
    time.sleep(0.5)
    network(x).square().sum().backward()


def finish_step(number, is_main):
    optimizer.step()
    optimizer.zero_grad()
    if (pause := PAUSES_S.get(number % STEPS)) and is_main():
        {"evaluate": evaluate, "save": save}[pause[0]](pause[1])
