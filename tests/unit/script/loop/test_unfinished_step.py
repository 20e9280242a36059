"""A run that resumes from the step in which its script has failed gives what a run without the error gives."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave
from elaswave.errors import ConfigError

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("torch_as_before")]


def train(job, fails_at, *, keeps_scheduler=False, reads_model=False):
    def reach(place):
        if (place, step.number) == (fails_at, 5):
            raise ValueError("the script's error")

    torch.manual_seed(0)
    net = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    job.keep(net, optimizer, *[scheduler] * keeps_scheduler)
    begun, running, history, norms, average = 0, 0.0, [], 0.0, torch.zeros(2)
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


def test_a_value_that_the_lines_after_the_error_take_from_the_model_is_lost(run):
    with pytest.raises(ValueError, match="script's error"):
        run("failed", "update", reads_model=True)
    with pytest.raises(ConfigError, match=r"has cost the true train\(\).norms\."):
        run("failed", reads_model=True)
