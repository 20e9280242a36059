"""The script with which `elaswave doctor` tries NCCL: once that has passed its probation, the last worker dies.

It trains until `doctor` ends it.
"""

import os
import signal
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from elaswave.job import join
from elaswave.launch.worker import arrival

WIDTH = 1024  # NCCL takes other protocols for small tensors
STEPS_MAX = 1_000_000
PAUSE_S = 0.1  # between steps, of which a replacement replays every one
HEAD_START_S = 1.0  # in which the others launch the reduction that they will have to abort


def train() -> None:
    """Train a linear layer, and kill the last rank within a step once NCCL has passed its first, checked steps."""
    workers = arrival.initial_workers()
    is_replacement = arrival.is_late()
    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(torch.randn(workers, WIDTH)))
    model = nn.Linear(WIDTH, WIDTH)
    with join() as job:
        optimizer = torch.optim.SGD(model.to(job.device).parameters(), lr=0.01)
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=workers, steps=STEPS_MAX):
            is_proved = job.member.collective_backend.is_on and not job.member.collective_backend.is_on_probation
            for (batch,) in step:
                if is_proved and job.rank == workers - 1 and not is_replacement:
                    time.sleep(HEAD_START_S)
                    os.kill(os.getpid(), signal.SIGKILL)
                model(batch.to(job.device)).square().mean().backward()
            optimizer.step()
            time.sleep(0.0 if is_replacement else PAUSE_S)


if __name__ == "__main__":
    train()
