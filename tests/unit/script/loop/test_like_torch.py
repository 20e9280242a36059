"""One process under elaswave trains what the same loop trains without it.

To add a feature, write a function that changes the `Training` it is given, and mark it with `@feature`.
"""

from collections.abc import Callable, Iterator
from itertools import count, islice

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import utils
from torch.optim import lr_scheduler, swa_utils
from torch.utils.checkpoint import checkpoint
from torch.utils.data import ConcatDataset, DataLoader, Sampler, Subset, TensorDataset, default_collate

import elaswave

BATCHES_PER_STEP = 3
STEPS = 8
FEATURES: dict[str, Callable[[Training], None]] = {}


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
        self.buffer_rules = {}

    def before(self, number: int) -> None:
        """The code of a step before its batches."""

    def loss(self, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.mse_loss(self.model(inputs), targets)

    def change_gradients(self) -> None:
        """The code between the batches and the optimizer."""

    def update(self, number: int) -> None:
        self.change_gradients()
        self.optimizer.step()
        self.after(number)

    def after(self, number: int) -> None:
        """The code of a step behind the optimizer."""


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
        job.keep(training.model, training.optimizer, *training.kept, buffers=training.buffer_rules)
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


@feature
def clipping_with_a_layer_that_is_in_no_optimizer(training):
    training.optimizer = torch.optim.SGD(training.model[2].parameters(), lr=0.5)
    training.change_gradients = lambda: utils.clip_grad_norm_(training.model.parameters(), 0.1)


@feature
def a_group_added_midway(training):
    training.optimizer = torch.optim.Adam(training.model[2].parameters(), lr=0.01)

    def before(number):
        if number == 4:
            training.optimizer.add_param_group({"params": training.model[0].parameters()})

    training.before = before


@feature
def a_step_left_out(training):
    training.update = lambda number: number == 5 or training.optimizer.step()


# -- gradients -------------------------------------------------------------------------------------------------------


@feature
def clip_grad_norm(training):
    training.change_gradients = lambda: utils.clip_grad_norm_(training.model.parameters(), 0.1)


@feature
def clip_grad_norm_by_the_largest(training):
    training.change_gradients = lambda: utils.clip_grad_norm_(training.model.parameters(), 0.01, "inf", foreach=True)


@feature
def clip_grad_value(training):
    training.change_gradients = lambda: utils.clip_grad_value_(training.model.parameters(), 0.01)


@feature
def clip_grads_with_a_total_norm(training):
    def clip():
        norm = utils.get_total_norm([parameter.grad for parameter in training.model.parameters()])
        utils.clip_grads_with_norm_(training.model.parameters(), 0.1, norm)

    training.change_gradients = clip


@feature
def a_hook_that_masks_a_gradient(training):
    training.model[0].weight.register_hook(lambda gradient: gradient.tril())


@feature
def a_penalty_on_gradients(training):
    def loss(inputs, targets):
        (slope,) = torch.autograd.grad(training.model(inputs.requires_grad_()).sum(), inputs, create_graph=True)
        return Training.loss(training, inputs, targets) + slope.square().mean()

    training.loss = loss


@feature
def a_scaler_that_leaves_a_step_out(training):
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=2)
    factor = []
    training.kept = [scaler]
    training.before = lambda number: factor.append(torch.inf if number == 2 else 1.0)
    training.loss = lambda *batch: scaler.scale(factor[-1] * Training.loss(training, *batch))

    def update(number):
        scaler.step(training.optimizer)
        scaler.update()
        training.optimizer.zero_grad()

    training.update = update


def embeddings(training, optimizer, **options):
    training.train(nn.Embedding(40, 3, sparse=True), optimizer, **options)
    # The last row that a batch looks up has a gradient of zero; SparseAdam moves it all the same.
    training.loss = lambda inputs, _: training.model((inputs[:, 0] * 9).long() % 40)[:-1].sub(1).square().mean()


@feature
def sparse_gradients_with_momentum(training):
    embeddings(training, torch.optim.SGD, momentum=0.9)


@feature
def sparse_gradients_with_sparse_adam(training):
    embeddings(training, torch.optim.SparseAdam)


@feature
def sparse_gradients_with_adagrad(training):
    embeddings(training, torch.optim.Adagrad)


@feature
def sparse_gradients_of_single_elements(training):
    training.train(nn.Linear(6, 4, bias=False))
    training.loss = lambda inputs, _: training.model.weight.gather(1, (inputs > 1).long(), sparse_grad=True).sum()


# -- models ----------------------------------------------------------------------------------------------------------


@feature
def tied_weights(training):
    training.train(nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Linear(6, 1)))
    training.model[2].weight = training.model[0].weight


@feature
def a_layer_that_only_some_batches_use(training):
    training.train(nn.ModuleList([nn.Linear(6, 1), nn.Linear(6, 1)]), torch.optim.AdamW)
    training.loss = lambda inputs, targets: (training.model[int(inputs[0, 0] > 1)](inputs) - targets).square().mean()


@feature
def activation_checkpoints(training):
    training.loss = lambda *batch: checkpoint(Training.loss, training, *batch, use_reentrant=False)


@feature
def weight_norm(training):
    utils.parametrizations.weight_norm(training.model[0])
    training.train(training.model)


@feature
def autocast(training):
    training.loss = torch.autocast("cpu")(training.loss)
    training.tolerance = 1e-3


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(6, 1)
        self.register_buffer("seen", torch.tensor(1 << 45))
        self.register_buffer("positive", torch.zeros(6))
        self.register_buffer("cache", None)

    def forward(self, inputs):
        self.seen += len(inputs)
        self.positive = self.positive + (inputs > 0).sum(0)
        self.cache = torch.arange(6.0) if self.cache is None else self.cache
        return super().forward(inputs + self.cache / 6)


@feature
def buffers_that_count(training):
    training.train(nn.Sequential(Counting()))
    training.buffer_rules = {"*.seen": "sum", "0.positive": "sum"}


# -- schedules and averages ------------------------------------------------------------------------------------------


@feature
def a_schedule(training):
    scheduler = lr_scheduler.OneCycleLR(training.optimizer, 0.1, total_steps=STEPS + 1)
    training.kept = [scheduler]
    training.after = lambda number: scheduler.step()


@feature
def an_average_of_the_weights(training):
    average = swa_utils.AveragedModel(training.model)
    training.kept = [average]

    def after(number):
        average.update_parameters(training.model)
        if number == STEPS:
            training.model.load_state_dict(average.module.state_dict())

    training.after = after


@feature
def a_generator_used_between_the_steps(training):
    generator = np.random.default_rng(0)
    training.before = lambda number: training.optimizer.param_groups[0].update(lr=generator.uniform(0, 0.1))


# -- data ------------------------------------------------------------------------------------------------------------


@feature
def subsets_joined_and_a_collate_fn(training):
    data = training.loader.dataset
    joined = ConcatDataset([Subset(data, range(1, len(data), 2)), Subset(data, range(0, len(data), 2))])
    training.loader = DataLoader(joined, 4, collate_fn=lambda samples: default_collate(samples[1:]))


class Endless(Sampler):
    def __iter__(self):
        return (7 * number % 50 for number in count())


@feature
def a_sampler_without_end(training):
    training.loader = DataLoader(training.loader.dataset, 4, sampler=Endless())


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


@pytest.mark.filterwarnings("ignore:Sparse invariant checks")  # of Adagrad
@pytest.mark.parametrize("name", FEATURES)
def test_a_job_trains_what_a_plain_loop_trains(name, capsys):
    expected = trained(name, plain)
    result = trained(name, elastic)
    tolerance = {"rtol": expected.tolerance, "atol": expected.tolerance}
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), **tolerance)
    assert name == "a_step_left_out" or "elaswave:" not in capsys.readouterr().err
