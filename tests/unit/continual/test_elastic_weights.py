"""A job measures the Fisher information that plain autograd gives, and `pull` is the gradient of EWC's penalty."""

import copy
import math
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.continual.ewc import ElasticSGD, ElasticWeights, mean_squares
from elaswave.continual.fisher import Fisher, backward_squared
from elaswave.errors import ConfigError

RANDOM = torch.Generator().manual_seed(0)
TASKS = [TensorDataset(*torch.randint(7, (2, 11), generator=RANDOM)) for _ in range(3)]
STRENGTH = 30.0


class Tied(nn.Module):
    """One weight is used twice, and one not at all."""

    def __init__(self, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(7, 5)
        self.hidden = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Dropout(dropout))
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, x):
        return self.hidden(self.words(x)) @ self.words.weight.T


def loss_of(model, batch):
    return cross_entropy(model(batch[0]).float(), batch[1])


def by_autograd(model, task):
    plain = copy.deepcopy(model).eval().requires_grad_(True)
    losses = (loss_of(plain, batch) + 0 * plain.unused.sum() for batch in DataLoader(task, 1))
    return mean_squares(dict(plain.named_parameters()), losses)


def whole(tensors):
    return {name: getattr(tensor, "full_tensor", tensor.detach)() for name, tensor in tensors.items()}


def sharded(model):
    fully_shard(model.hidden)
    return fully_shard(model)


@pytest.mark.parametrize("shards", [False, True], ids=["whole", "sharded"])
def test_importances_are_mean_squares_of_single_samples_also_of_frozen_weights(job, shards):
    model = Tied(dropout=0.5)
    model.hidden.requires_grad_(False)
    expected = by_autograd(model, TASKS[0])
    before = copy.deepcopy(model.state_dict())
    fisher = Fisher(model, [*expected])
    model = sharded(model) if shards else model
    job.keep(model, torch.optim.AdamW([model.words.weight]))
    fisher.measure(job, TASKS[0], partial(loss_of, model), samples_per_step=4)
    torch.testing.assert_close(whole(fisher.importances), expected, rtol=1e-5, atol=1e-10)
    assert {type(tensor).__name__ for tensor in fisher.importances.values()} == {"DTensor" if shards else "Tensor"}
    torch.testing.assert_close(whole(model.state_dict()), dict(before), rtol=0, atol=0)
    assert [parameter.requires_grad for parameter in model.parameters()] == [True, True, False, False]
    assert all(module.training for module in model.modules())
    assert all(parameter.grad is None for parameter in model.parameters())


@pytest.mark.parametrize(("shards", "online"), [(False, False), (False, True), (True, False)])
def test_beside_adamw_it_trains_what_the_papers_penalty_in_the_loss_trains(job, shards, online):
    plain = Tied()
    make_optimizer = partial(torch.optim.AdamW, lr=0.02, eps=1e-3)
    optimizer = make_optimizer(plain.parameters())
    earlier_tasks = []

    def penalty():
        weights = dict(plain.named_parameters())
        terms = [
            (importances[name] * (weights[name] - (earlier_tasks[-1][1] if online else anchors)[name]).square()).sum()
            for importances, anchors in earlier_tasks
            for name in weights
        ]
        return STRENGTH / 2 * sum(terms)

    for task in TASKS:
        for batch in DataLoader(task, 4):
            optimizer.zero_grad()
            (loss_of(plain, batch) + penalty()).backward()
            optimizer.step()
        earlier_tasks.append((by_autograd(plain, task), copy.deepcopy(plain.state_dict())))

    model = sharded(Tied()) if shards else Tied()
    ewc = ElasticWeights(model, STRENGTH, online=online)
    optimizer = make_optimizer(model.parameters())
    job.keep(model, optimizer, ewc)
    for task in TASKS:
        for step in job.steps(DataLoader(task, 4)):
            for batch in step:
                loss_of(model, batch).backward()
            ewc.pull()
            optimizer.step()
        ewc.measure(job, task, partial(loss_of, model), samples_per_step=8)
    torch.testing.assert_close(whole(model.state_dict()), dict(plain.state_dict()), rtol=1e-4, atol=1e-5)
    stretched = [
        (importance * (plain.get_parameter(name) - whole(ewc.anchors)[name]).square()).sum().item()
        for name, importance in whole(ewc.importances).items()
    ]
    assert ewc.penalty() == pytest.approx(STRENGTH / 2 * sum(stretched), rel=1e-2, abs=1e-6)
    assert (ewc.penalty() == 0) is online


@pytest.mark.parametrize("shards", [False, True], ids=["whole", "sharded"])
def test_importances_of_bfloat16_weights_are_float32_also_when_they_are_loaded(job, shards):
    model = Tied().bfloat16()
    model = sharded(model) if shards else model
    ewc = ElasticWeights(model, STRENGTH)
    job.keep(model, ewc)
    ewc.measure(job, TASKS[0], partial(loss_of, model))
    saved = {kind: whole(tensors) for kind, tensors in ewc.state_dict().items()}
    other = ElasticWeights(model, STRENGTH)
    other.load_state_dict(saved)
    torch.testing.assert_close({kind: whole(tensors) for kind, tensors in other.state_dict().items()}, saved)
    assert {tensor.dtype for tensor in (*other.anchors.values(), *saved["importances"].values())} == {torch.float32}


def test_sparse_gradients_are_summed_before_they_are_squared(job):
    model = nn.EmbeddingBag(7, 3, mode="sum", sparse=True)
    fisher = Fisher(model)
    job.keep(model)
    fisher.measure(job, [torch.tensor([2, 2, 5])], lambda batch: model(batch).sum())
    assert fisher.importances["weight"][:, 0].tolist() == [0, 0, 4, 0, 0, 1, 0]


def in_two_checkpoints(model, batch):
    x = torch.ones(1, 5, requires_grad=True)
    return checkpoint(model.hidden, checkpoint(model.hidden, x, use_reentrant=True), use_reentrant=True).sum()


@pytest.mark.parametrize(
    ("samples", "loss", "message"),
    [
        ([], loss_of, "not empty"),
        (DataLoader(TASKS[0]), loss_of, r"\.dataset"),
        (TASKS[0], lambda model, batch: model(batch[0]), "one number"),
        (TASKS[0], lambda model, batch: loss_of(model, batch) * math.nan, "infinite or NaN"),
        (TASKS[0], in_two_checkpoints, "use_reentrant=False"),
    ],
)
def test_a_measurement_that_would_be_wrong_is_refused(samples, loss, message):
    model = Tied()
    with pytest.raises(ConfigError, match=message), ew.join() as job:  # noqa: PT012
        job.keep(model)
        Fisher(model).measure(job, samples, partial(loss, model))
    assert model.training


@pytest.mark.parametrize("gives_squares", [False, True])
def test_an_optimizer_that_expects_squares_from_a_pipeline_refuses_plain_gradients(gives_squares):
    model = Tied()
    optimizer = ElasticSGD(model.parameters(), task_ends=[2], fisher_steps=1, per_sample=True)
    refusal = nullcontext() if gives_squares else pytest.raises(ConfigError, match="per sample in step 2")
    with refusal, ew.join() as job:
        job.keep(model, optimizer)
        for step in job.steps(DataLoader(TASKS[0], 1), steps=3):
            for batch in step:
                loss = loss_of(model, batch)
                backward_squared(job, loss) if gives_squares and optimizer.measures(step.number) else loss.backward()
            optimizer.step()
    assert bool(optimizer.state[model.words.weight]["importance"].any()) is gives_squares


def test_wrong_arguments_and_states_are_refused(job):
    model = Tied()
    with pytest.raises(ConfigError, match="not kept"):
        Fisher(model).measure(job, TASKS[0], partial(loss_of, model))
    with pytest.raises(ConfigError, match="named_parameters"):
        Fisher(model, ["words"])
    with pytest.raises(ConfigError, match="at least 0"):
        ElasticWeights(model, -1)
    with pytest.raises(ConfigError, match="same model and names"):
        Fisher(model).load_state_dict({"importances": {"unused": torch.ones(3)}})
    with pytest.raises(ConfigError, match="another shape"):
        Fisher(model, ["unused"]).load_state_dict({"importances": {"unused": torch.ones(1)}})
