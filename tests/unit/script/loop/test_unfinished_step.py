"""A run that resumes from the step in which its script has failed gives what a run without the error gives."""

import copy
import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave
from elaswave.errors import ConfigError

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("torch_as_before")]


def train(job, fails_at, *, keeps_scheduler=False, reads_model=False, rest=None):
    def reach(place):
        if (place, step.number) == (fails_at, 5):
            raise ValueError("the script's error")

    torch.manual_seed(0)
    net = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    job.keep(net, optimizer, *[scheduler] * keeps_scheduler)
    begun, running, history, norms, average = 0, 0.0, [], 0.0, torch.zeros(2)
    own = SimpleNamespace(net=net, average=copy.deepcopy(net), kept=copy.deepcopy(net), best=math.inf, limit=1e9)
    job.keep(own.kept)
    for index, step in enumerate(job.steps(DataLoader(torch.randn(16, 2)), batches_per_step=2)):
        begun += 1
        for x in step:
            loss = (net(x) - np.random.default_rng().normal()).square().mean()
            loss.backward()
            running += loss.item()
            step.log(loss=loss)
            reach("batch")
        optimizer.step()
        average.lerp_(net.bias.detach(), 0.5)
        reach("update")
        scheduler.step()
        history.append((index, step["loss"]))
        if reads_model:
            norms += net.weight.norm().item()
        if rest:
            rest(own)
        reach("end")
    return begun, running, history, norms, average.tolist(), scheduler.last_epoch, net.weight.tolist()


@pytest.fixture
def run(tmp_path, monkeypatch):
    def run(name, fails_at=None, **options):
        for setting, value in {"FOLDER": tmp_path / name, "EVERY_STEPS": 100, "RESUME": "auto"}.items():
            monkeypatch.setenv(f"ELASWAVE_CHECKPOINT_{setting}", str(value))
        with elaswave.join() as job:
            return train(job, fails_at, **options)

    monkeypatch.chdir(tmp_path)
    return run


@pytest.mark.parametrize(("place", "is_kept"), [("batch", False), ("update", False), ("update", True), ("end", True)])
def test_counters_sums_and_schedulers_are_right_after_the_resume(run, place, is_kept):
    with pytest.raises(ValueError, match="script's error"):
        run("failed", place, keeps_scheduler=is_kept)
    assert run("failed", keeps_scheduler=is_kept) == run("healthy", keeps_scheduler=is_kept)


def average(own, name="average"):
    with torch.no_grad():
        getattr(own, name).bias.lerp_(own.net.bias, 0.5)


def kept_average(own):
    average(own, "kept")


def clamp(own):
    with torch.no_grad():
        own.net.bias.mul_(0.5)


def best(own):
    loss = own.net.weight.norm().item()
    if loss < own.best - 1e-9:
        own.best = loss


def show(own):
    own.net.shown = own.average(torch.ones(2)).detach()
    with torch.no_grad():
        trained = own.net.bias.clone()
        own.net.bias.copy_(own.average.bias)
        assert own.net.bias.norm().item() < own.limit
        own.net.bias.copy_(trained)


@pytest.mark.parametrize(
    ("rest", "lost"),
    [(average, "own.average.bias"), (kept_average, "own.kept.bias"), (clamp, "net.bias"), (best, "own.best")],
)
def test_what_only_the_skipped_lines_would_set_is_lost_and_not_if_they_have_run(run, rest, lost):
    with pytest.raises(ValueError, match="script's error"):
        run("early", "update", rest=rest)
    with pytest.raises(ConfigError, match=rf"has cost the true \S*{lost}\."):
        run("early", rest=rest)
    with pytest.raises(ValueError, match="script's error"):
        run("late", "end", rest=rest)
    assert run("late", rest=rest) == run("healthy", rest=rest)


def test_skipped_lines_that_only_look_at_the_model_lose_nothing(run):
    with pytest.raises(ValueError, match="script's error"):
        run("failed", "update", rest=show)
    assert run("failed", rest=show) == run("healthy", rest=show)


def test_a_value_that_the_lines_after_the_error_take_from_the_model_is_lost(run):
    with pytest.raises(ValueError, match="script's error"):
        run("failed", "update", reads_model=True)
    with pytest.raises(ConfigError, match=r"has cost the true train\(\).norms\."):
        run("failed", reads_model=True)
