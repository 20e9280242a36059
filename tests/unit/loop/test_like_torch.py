"""One process under elaswave trains what the same loop trains without it.

To add a feature, write a function that changes the `Training` it is given, and mark it with `@feature`.
"""

from collections.abc import Callable, Iterator
from itertools import islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave

BATCHES_PER_STEP = 3
STEPS = 8
FEATURES: dict[str, Callable[["Training"], None]] = {}


class Training:
    """An ordinary training, in parts that a feature may replace."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.inputs = torch.randn(4 * BATCHES_PER_STEP * STEPS, 6)
        self.loader = DataLoader(TensorDataset(self.inputs, self.inputs[:, :1].sin()), 4)
        self.train(nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 1)))
        self.tolerance = 1e-5

    def train(self, model: nn.Module, optimizer=torch.optim.SGD, **options) -> None:
        self.model = model
        self.optimizer = optimizer(model.parameters(), **{"lr": 0.05, **options})
        self.kept = []

    def before(self, number: int) -> None:
        """The code of a step before its batches."""

    def loss(self, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.mse_loss(self.model(inputs), targets)

    def update(self, number: int) -> None:
        self.optimizer.step()


def plain(training: Training) -> None:
    batches = iter(training.loader)
    for number in range(1, STEPS + 1):
        training.before(number)
        training.model.zero_grad()
        training.optimizer.zero_grad()
        for batch in islice(batches, BATCHES_PER_STEP):
            (training.loss(*batch) / BATCHES_PER_STEP).backward()
        training.update(number)


def elastic(training: Training) -> None:
    with elaswave.join(elaswave.load_config(None, ["--run.progress=false"])) as job:
        job.keep(training.model, training.optimizer, *training.kept)
        for step in job.steps(training.loader, batches_per_step=BATCHES_PER_STEP, steps=STEPS):
            training.before(step.number)
            for batch in step:
                training.loss(*batch).backward()
            training.update(step.number)


def feature(change: Callable[[Training], None]) -> None:
    FEATURES[change.__name__] = change


@feature
def nothing_special(training):
    pass


@feature
def float64_by_default_and_a_float32_model(training):
    torch.set_default_dtype(torch.float64)


@feature
def float64_by_default(training):
    torch.set_default_dtype(torch.float64)
    training.__init__()
    training.tolerance = 1e-12


@feature
def bfloat16_by_default(training):
    torch.set_default_dtype(torch.bfloat16)
    training.__init__()
    training.tolerance = 2e-2


@feature
def bfloat16_by_default_and_a_float32_model(training):
    torch.set_default_dtype(torch.bfloat16)


@feature
def a_layer_frozen_midway(training):
    training.train(training.model, momentum=0.9, weight_decay=0.1)
    training.before = lambda number: training.model[0].requires_grad_(number < 4)


@feature
def layers_trained_in_turns(training):
    def before(number):
        training.model[0].requires_grad_(number % 2 == 0)
        training.model[2].requires_grad_(number % 2 == 1)

    training.before = before


# -- the test --------------------------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def _default_dtype() -> Iterator[None]:
    yield
    torch.set_default_dtype(torch.float32)


def trained(name: str, loop: Callable[[Training], None]) -> Training:
    torch.set_default_dtype(torch.float32)
    training = Training()
    FEATURES[name](training)
    loop(training)
    return training


@pytest.mark.parametrize("name", FEATURES)
def test_a_job_trains_what_a_plain_loop_trains(name):
    expected = trained(name, plain)
    result = trained(name, elastic)
    tolerance = {"rtol": expected.tolerance, "atol": expected.tolerance}
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), **tolerance)
