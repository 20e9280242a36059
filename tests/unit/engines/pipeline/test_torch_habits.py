"""What a loop of plain torch does to gradients and optimizers works in a pipeline, or is refused with a remedy."""

from collections.abc import Callable
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.errors import ConfigError

pytestmark = pytest.mark.usefixtures("torch_as_before")
X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Habit = Callable[[SimpleNamespace], object]


def train(habit: Habit, *settings: str, has_specs: bool = False, loss: Any = None) -> list:
    """Train with a habit between `forward_backward` and the step, and return the weights."""
    torch.manual_seed(1)
    net = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    sgd = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
    sizes = ["--training.steps=4", "--training.train_batch_size=8", "--run.progress=false"]
    with ew.join(ew.load_config(None, [*sizes, *settings])) as job:
        layers = [ew.LayerSpec(lambda: nn.Linear(4, 4))] if has_specs else net
        model = job.pipeline(layers, TensorDataset(X, 9 * X), loss=loss or nn.MSELoss())
        handle = job.shard(torch.optim.Adam if has_specs else sgd, model)
        script = SimpleNamespace(job=job, net=net, model=model, sgd=sgd, handle=handle)
        for attempt in job.attempts():
            with attempt:
                script.step = attempt.step
                script.loss = model.forward_backward(attempt.micro_batches)
                habit(script)
                handle.step()
                assert all(parameter.grad is None for parameter in net.parameters())
    return [parameter.tolist() for parameter in net.parameters()]


@cache
def without_habit(*settings: str) -> list:
    return train(lambda script: None, *settings)


HARMLESS: dict[str, Habit] = {
    "zero_grad of the handle": lambda script: script.handle.zero_grad(),
    "zero_grad of the optimizer": lambda script: script.sgd.zero_grad(),
    "zeros from the optimizer": lambda script: script.sgd.zero_grad(set_to_none=False),
    "zero_grad of the model": lambda script: script.model.zero_grad(set_to_none=True),
    "zero_grad of the module": lambda script: script.net.zero_grad(),
    "zeros from the module": lambda script: script.net.zero_grad(set_to_none=False),
    "the optimizer's own step, too": lambda script: script.sgd.step(),
    "the same rate": lambda script: script.sgd.param_groups[0].update(lr=1 / 10),
    "a note in a group": lambda script: script.sgd.param_groups[0].update(name=str(script.step)),
    "an evaluation": lambda script: script.model(X),
}


@pytest.mark.parametrize("habit", HARMLESS)
def test_harmless_habits_change_nothing_and_are_silent(habit: str, capfd):
    assert train(HARMLESS[habit]) == without_habit()
    assert "warning" not in capfd.readouterr().err


def replace_gradient(script: SimpleNamespace) -> None:
    script.net[0].weight.grad = torch.ones(4, 4)


REFUSED: dict[str, tuple[Habit, str]] = {
    "clip by norm": (lambda script: clip_grad_norm_(script.net.parameters(), 1.0), "set training.clip_norm"),
    "clip the handle": (lambda script: clip_grad_norm_(script.model.parameters(), 1.0), "set training.clip_norm"),
    "clip by value": (lambda script: clip_grad_value_(script.net.parameters(), 1.0), "register_hook"),
    "change through a view": (lambda script: script.net[0].weight.grad.data[0].clamp_(-1, 1), "register_hook"),
    "read a gradient": (lambda script: script.net[0].weight.grad.norm(), "step_committed event has their norm"),
    "replace a gradient": (replace_gradient, "register_hook"),
    "a further backward": (lambda script: script.net[0].weight.square().sum().backward(), "changes gradients"),
    "a new group": (lambda script: script.sgd.add_param_group({"params": [torch.ones(1)]}), "before job.shard"),
    "another optimizer": (lambda script: torch.optim.Adam(script.net.parameters()).step(), "list of all optimizers"),
    "a second job.shard": (lambda script: script.job.shard(torch.optim.Adam, script.model), "in one call"),
    "scaling the loss": (lambda script: torch.amp.GradScaler("cpu").scale(script.loss), "GradScaler.*bf16"),
    "a scaler's step": (lambda script: torch.amp.GradScaler("cpu").step(script.handle), "GradScaler.*bf16"),
}


@pytest.mark.parametrize("habit", REFUSED)
def test_habits_that_would_have_no_effect_are_refused_with_our_way(habit: str):
    with pytest.raises(ConfigError, match=REFUSED[habit][1]):
        train(REFUSED[habit][0])


@pytest.mark.parametrize("setting", ["--training.precision=bf16", "--training.precision=fp32"])
@pytest.mark.parametrize("has_specs", [False, True])
def test_clipping_is_refused_also_where_copies_compute(setting: str, has_specs: bool):
    with pytest.raises(ConfigError, match=r"set training\.clip_norm"):
        train(REFUSED["clip the handle" if has_specs else "clip by norm"][0], setting, has_specs=has_specs)


def test_clipping_beside_the_job_is_refused_as_its_norm_would_be_wrong():
    with pytest.raises(ConfigError, match=r"set training\.clip_norm instead"):
        train(REFUSED["clip by norm"][0], "--training.clip_norm=1")


@pytest.mark.parametrize("stepped", ["handle", "sgd"])
def test_a_scaler_in_the_loss_is_refused_in_the_first_step(stepped: str):
    scaler = torch.amp.GradScaler("cpu")
    with pytest.raises(ConfigError, match=r"GradScaler.*bf16"):
        train(lambda script: scaler.step(getattr(script, stepped)), loss=lambda y, t: scaler.scale((y - t).abs().sum()))


def test_a_scaler_that_is_turned_off_does_no_harm():
    scaler = torch.amp.GradScaler("cpu", enabled=False)
    assert (
        train(lambda script: (scaler.scale(script.loss), scaler.step(script.sgd), scaler.update())) == without_habit()
    )
