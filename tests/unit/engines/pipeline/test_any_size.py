"""Gradients of any size: a job's weights are those of a plain loop of torch, as closely as float32 allows."""

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from support.events import Memory
from support.optimizing import run_attempts
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import IterableDataset

from elaswave.config import Config
from elaswave.job import connect_job
from elaswave.run.events import Kind, Recorder

BATCH, STEPS, WIDTH, SEQUENCE = 16, 4, 8, 4000
EVEN = (1.0,) * (STEPS + 1)
Loss = Callable[[torch.Tensor, torch.Tensor], Any]


class Steps(IterableDataset):
    """The samples of all steps, in order."""

    def __init__(self, x: torch.Tensor, y: torch.Tensor) -> None:
        self.x, self.y = x, y

    def __iter__(self):
        return zip(self.x, self.y, strict=True)


def made(width: int = WIDTH, outputs: int = 1) -> list[nn.Module]:
    torch.manual_seed(1)
    return [nn.Linear(width, WIDTH), nn.Tanh(), nn.Linear(WIDTH, outputs)]


def rate(step: int, sizes: tuple[float, ...]) -> float:
    """Makes steps of equal length of gradients of different sizes."""
    return 1 / sizes[step]


def plainly(layers: list[nn.Module], x: torch.Tensor, y: torch.Tensor, loss: Loss, lr: float, sizes=EVEN) -> nn.Module:
    """What torch makes of the layers, in float64."""
    net = copy.deepcopy(nn.Sequential(*layers)).double()
    for step in range(STEPS):
        part = slice(step * BATCH, (step + 1) * BATCH)
        loss(net(x[part].double()), y[part].double() if y.is_floating_point() else y[part]).backward()
        with torch.no_grad():
            for parameter in net.parameters():
                parameter -= lr * rate(step, sizes) * parameter.grad
                parameter.grad = None
    return net


def trained(
    layers: list[nn.Module], x: torch.Tensor, y: torch.Tensor, loss: Loss, lr: float, sizes=EVEN, **training: object
) -> list[int]:
    """Train the layers in a job; returns the steps that were computed again."""
    settings = {"steps": STEPS, "train_batch_size": BATCH, "micro_batch_size": 2, "clip_norm": 0.0, **training}
    sink = Memory()
    with connect_job(Config.model_validate({"training": settings}), recorder=Recorder((sink,))) as job:
        model = job.pipeline(layers, Steps(x, y), loss=loss)
        schedule = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=partial(rate, sizes=sizes))
        optimizer = job.shard(partial(torch.optim.SGD, lr=lr), model, schedule=schedule)
        run_attempts(job, model, optimizer)
    return [event["step"] for event in sink.events if event["kind"] == Kind.SCALES]


def check(own: list[nn.Module], before: list[nn.Module], wanted: nn.Module) -> None:
    """What the steps have added to the weights is right to float32's accuracy."""
    parameters = [nn.Sequential(*layers).parameters() for layers in (own, before)]
    for found, old, true in zip(*parameters, wanted.parameters(), strict=True):
        moved = (true - old).norm().item()
        assert moved > 1e-2 * old.norm().item(), "the steps must show in the weights"
        assert (found - true).norm().item() < 2e-5 * moved


def test_a_loss_summed_over_long_sequences():
    x, layers = torch.randn(STEPS * BATCH, SEQUENCE, WIDTH), made(outputs=5)
    y = torch.randint(0, 2, (STEPS * BATCH, 1))

    def summed(output, targets):
        return cross_entropy(output.flatten(0, 1), targets.expand(-1, SEQUENCE).flatten(), reduction="sum")

    wanted = plainly(layers, x, y, summed, 1e-5)
    assert trained(layers, x, y, lambda *pair: (summed(*pair), 1 / (BATCH // 2)), 1e-5) == [1]
    check(layers, made(outputs=5), wanted)


def test_inputs_that_nobody_has_scaled():
    x = torch.randn(STEPS * BATCH, WIDTH) * 1e5
    layers = [nn.Linear(WIDTH, 1)]
    before = copy.deepcopy(layers)
    y = x.sum(1, keepdim=True)
    wanted = plainly(layers, x, y, mse_loss, 1e-11)
    trained(layers, x, y, mse_loss, 1e-11)
    found, true = layers[0].weight.double(), wanted[0].weight
    assert (found - true).norm() < 2e-5 * (true - before[0].weight).norm()


@pytest.mark.parametrize(
    ("numerics", "sizes", "again"),
    [
        ("exact", (1e8, 1e4, 1.0, 1.0), [1, 3]),
        ("exact", (1.0, 1e-10, 1e-10, 1e-20), [2, 4]),
        ("exact", (1e-10, 1e-10, 1e-10, 1e-10), [1]),
        ("exact", (1e-15, 1e15, 1.0, 1e-15), [1, 2, 3, 4]),
        ("exact", (1.0, 100.0, 0.01, 1e-4), []),
        ("compact", (1e-15, 1e15, 1.0, 1e-15), [2, 3, 4]),
        ("compact", (1.0, 6.0, 36.0, 216.0), []),
        ("compact", (1e3, 1e2, 1e1, 1.0), []),
    ],
)
def test_losses_of_any_size(numerics, sizes, again):
    x = torch.randn(STEPS * BATCH, WIDTH)
    loud = torch.tensor(sizes).repeat_interleave(BATCH)[:, None]
    y = torch.stack([x.sum(1, keepdim=True).sin(), loud], -1)
    layers = made()

    def loss(output, targets):
        value, size = targets.unbind(-1)
        return ((output - value).square() * size).sum() / BATCH

    def summed(output, targets):
        return loss(output, targets) * BATCH, len(targets)

    sizes = (*sizes, 1.0)
    wanted = plainly(layers, x, y, loss, 0.1, sizes)
    assert trained(layers, x, y, summed, 0.1, sizes, numerics=numerics) == again
    check(layers, made(), wanted)


def test_the_norm_of_large_gradients_is_clipped():
    x, y = torch.randn(STEPS * BATCH, WIDTH), torch.randn(STEPS * BATCH, 1) * 1e12
    layers, before = made(), made()
    trained(layers, x, y, mse_loss, 1.0, clip_norm=0.125, steps=1)
    moved = [a - b for a, b in zip(*(nn.Sequential(*one).parameters() for one in (layers, before)), strict=True)]
    assert torch.cat([one.flatten() for one in moved]).norm().item() == pytest.approx(0.125, rel=1e-5)
