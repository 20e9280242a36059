"""Habits whose result would differ from torchrun's get stock's result, or are refused."""

import warnings
from contextlib import nullcontext

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader

from elaswave.errors import ConfigError

lightning = Lazy("lightning")
elastic_lightning = Lazy("elaswave.integrations.lightning")
elastic_accelerate = Lazy("elaswave.integrations.accelerate")


@pytest.fixture(autouse=True)
def two_ranks(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    with warnings.catch_warnings(action="ignore"):
        yield


def refused(words, is_refused):
    return pytest.raises(ConfigError, match=words) if is_refused else nullcontext()


@pytest.mark.parametrize(
    ("ask", "is_refused"),
    [
        (lambda loader: 1 / len(loader), True),
        (torch.no_grad()(lambda loader: 1 / len(loader)), False),
        (lambda loader: f"{len(loader)} batches", False),
    ],
)
def test_an_early_length_of_an_evaluation_is_refused_before_the_first_step(ask, is_refused):
    accelerator = elastic_accelerate.Accelerator(cpu=True)
    model = nn.Linear(1, 1)
    loaders = DataLoader(torch.ones(2, 1)), DataLoader(range(8))
    model, optimizer, training, evaluation = accelerator.prepare(model, torch.optim.SGD(model.parameters()), *loaders)
    assert len(training) == 1
    ask(evaluation)
    if is_refused:
        with pytest.raises(ConfigError, match=r"at test_differences\.py:"):
            list(training)
        accelerator.end_training()
        return
    for x in training:
        accelerator.backward(model(x).mean())
        optimizer.step()
    model.eval()
    rest = accelerator.skip_first_batches(evaluation, 3)
    assert [(int(x), accelerator.gradient_state.end_of_dataloader) for x in rest] == [(6, False), (7, True)]
    accelerator.end_training()


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("has_context", [False, True])
def test_accumulation_that_accelerate_would_not_do_is_refused(accumulate, has_context):
    accelerator = elastic_accelerate.Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
    model = nn.Linear(1, 1)
    loader = DataLoader(torch.ones(4, 1))
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
    is_refused = accumulate > 1 and not has_context
    with refused("accelerator.accumulate", is_refused):
        for x in loader:
            with accelerator.accumulate(model) if has_context else nullcontext():
                accelerator.backward(model(x).mean())
                optimizer.step()
    with refused("was left", is_refused):
        accelerator.end_training()


def test_a_state_is_loaded_after_a_loop_and_not_within(tmp_path):
    accelerator = elastic_accelerate.Accelerator(cpu=True)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.ones(4, 1)))
    weights = []
    for epoch in range(3):
        for x in loader:
            accelerator.backward(model(x).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            with pytest.raises(ConfigError, match="before or after that loop"):
                accelerator.load_state(tmp_path / "best")
        weights.append(model.weight.item())
        (accelerator.load_state if epoch else accelerator.save_state)(tmp_path / "best")
    assert model.weight.item() == weights[0] != weights[1] == weights[2]
    assert accelerator.job.step == 6
    accelerator.end_training()


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("change", ["weights", "data", "batch"])
def test_a_hook_whose_change_a_smaller_job_would_miss_is_refused_there(change, accumulate):
    class Changing(lightning.Callback):
        def on_train_batch_start(self, trainer, module, batch, index):
            if change == "batch":
                batch.mul_(2)

        def on_train_batch_end(self, trainer, module, *_):
            if change != "batch":
                (module.layer.bias.data if change == "data" else module.layer.bias.detach()).mul_(2)

    options = {"logger": False, "enable_checkpointing": False, "accumulate_grad_batches": accumulate}
    trainer = lightning.Trainer(strategy=elastic_lightning.NAME, max_steps=1, callbacks=Changing(), **options)
    words = "changes its batch" if change == "batch" else "changes the module's weights"
    with refused(words, accumulate > 1 or change == "batch"):
        trainer.fit(Lazy("lightning.pytorch.demos.boring_classes").BoringModel())
