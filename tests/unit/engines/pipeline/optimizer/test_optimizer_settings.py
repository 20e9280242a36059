"""What members compare of their optimizers names each difference, and has no difference where there is none."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import TensorDataset

from elaswave.config import Config
from elaswave.job import connect_job

CONFIG = Config.model_validate({"training": {"steps": 6, "train_batch_size": 4, "micro_batch_size": 2}})


def settings(make: Callable[[Any], torch.optim.Optimizer], gamma: float = 0.5) -> dict[str, str]:
    with connect_job(CONFIG) as job:
        loss = nn.MSELoss(reduction="sum")
        model = job.pipeline([nn.Linear(2, 1)], TensorDataset(torch.zeros(8, 2), torch.zeros(8, 1)), loss=loss)
        return job.shard(make, model, schedule=lambda own: StepLR(own, 3, gamma)).settings()


def test_each_difference_has_a_name() -> None:
    def changed(*others: Any) -> set[str]:
        one = settings(lambda groups: torch.optim.SGD(groups, lr=0.1))
        other = settings(*others)
        return {key for key in one.keys() | other.keys() if one.get(key) != other.get(key)}

    assert changed(lambda groups: torch.optim.SGD(groups, lr=0.1)) == set()
    momentum = changed(lambda groups: torch.optim.SGD(groups, lr=0.1, momentum=0.9))
    assert momentum == {"optimizer.groups.0.momentum", "optimizer.groups.1.momentum"}
    assert "optimizer.class" in changed(lambda groups: torch.optim.Adam(groups, lr=0.1))
    rates = changed(lambda groups: torch.optim.SGD(groups, lr=0.1), 0.25)
    assert rates == {f"optimizer.steps.{step}.groups.{group}.lr" for step in (5, 6) for group in (0, 1)}
