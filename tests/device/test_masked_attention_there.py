"""An exact job cuts the backward pass of masked attention, and waits for the device no more often for that."""

import pytest
import torch
from support.masked_attention import Kernel, attend
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew

DEVICE = torch.device("pretend", 0)
LENGTH = 300


@pytest.fixture
def kernel(monkeypatch):
    kernel = Kernel(monkeypatch, DEVICE, multiprocessors=4)
    yield kernel
    kernel.remove()


@pytest.mark.parametrize(("numerics", "batch"), [("exact", (2, 256)), ("fast", (1, LENGTH))])
def test_only_an_exact_job_cuts_and_it_does_not_wait(numerics, batch, kernel):
    model = nn.Linear(16, 16)
    settings = ["--run.progress=false", "--elasticity.script_state=off", f"--training.numerics={numerics}"]
    with ew.join(ew.load_config(None, settings)) as job:
        optimizer = torch.optim.SGD(model.to(job.device).parameters(), lr=0.01)
        job.keep(model, optimizer)
        is_token = (torch.arange(LENGTH) < 200).to(job.device)
        for step in job.steps(DataLoader(torch.randn(4, LENGTH, 16)), batches_per_step=1, steps=2):
            for tokens in step:
                x = model(tokens.to(job.device)).unflatten(2, (2, 8)).transpose(1, 2)
                loss = attend(x, x, x, is_token).square().mean()
                waits = torch.pretend.host_waits()
                torch.autograd.grad(loss, x, retain_graph=True)
                waits = torch.pretend.host_waits() - waits
                loss.backward()
            optimizer.step()
    assert kernel.batches[-1] == batch
    assert waits == 0
