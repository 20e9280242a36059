"""A script's own optimizer is clipped only on request, and a resumed run keeps the clipping of its checkpoint."""

from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker

pytestmark = pytest.mark.usefixtures("torch_as_before")
SETTINGS = ("--training.steps=4", "--training.train_batch_size=4", "--run.progress=false")
GRADIENT = 8.0


def final_weight(*settings: str, is_of_config: bool = False) -> float:
    """Train one weight from 0, with a constant gradient and a rate of 1."""
    layer = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(layer.weight)
    config = ew.load_config(None, [*SETTINGS, *settings])
    with ew.join(config) as job:
        data = TensorDataset(torch.full((16, 1), GRADIENT), torch.zeros(16, 1))
        model = job.pipeline([layer], data, loss=lambda output, targets: -output.sum())
        make = optimizer_maker(config.optimizer) if is_of_config else torch.optim.SGD(layer.parameters(), lr=1.0)
        optimizer = job.shard(make, model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
    return layer.weight.item()


def saving(step: int, folder: Path) -> list[str]:
    return [f"--training.steps={step}", f"--checkpoint.every_steps={step}", f"--checkpoint.folder={folder}"]


def test_a_scripts_optimizer_is_clipped_only_if_the_setting_is_given():
    assert final_weight() == 4 * GRADIENT
    assert final_weight("--training.clip_norm=1.0") == 4.0
    assert final_weight("--training.clip_norm=2.0") == 8.0


def test_a_configs_optimizer_is_clipped_by_default():
    assert final_weight("--optimizer.name=sgd", "--optimizer.lr=1.0", is_of_config=True) == 4.0


def test_a_clipped_run_that_resumes_without_the_setting_is_told(tmp_path: Path, capfd):
    final_weight("--training.clip_norm=1.0", *saving(2, tmp_path))
    resume = f"--checkpoint.resume={tmp_path}/step-00000002"
    assert final_weight(resume, "--training.clip_norm=1.0") == 4.0
    assert "results will differ: training.clip_norm" not in capfd.readouterr().err
    assert final_weight(resume) == 2 + 2 * GRADIENT
    assert "results will differ: training.clip_norm = 0.0, was 1.0" in capfd.readouterr().err


def test_a_run_without_clipping_resumes_without_it(tmp_path: Path, capfd):
    final_weight(*saving(2, tmp_path))
    capfd.readouterr()
    assert final_weight(f"--checkpoint.resume={tmp_path}/step-00000002") == 4 * GRADIENT
    assert "clip" not in capfd.readouterr().err.replace(str(tmp_path), "")
    assert final_weight(f"--checkpoint.resume={tmp_path}/step-00000002", "--training.clip_norm=1") == 2 * GRADIENT + 2
    assert "results will differ: training.clip_norm = 1.0, was 0.0" in capfd.readouterr().err
