"""A tiny language model for `model.name`, to which some samples are bad batches."""

from typing import ClassVar

import torch
from torch import nn
from torch.nn.functional import cross_entropy

BAD_TOKEN = 255


class Model:
    """With `BAD_TOKEN` among its targets, a micro-batch has a loss and gradients that are NaN."""

    tp_plan: ClassVar = {"*.0": "colwise_gather_output"}

    def __init__(self, config, seed: int) -> None:
        with torch.random.fork_rng([]):
            torch.manual_seed(seed)
            blocks = [nn.Sequential(nn.Linear(16, 16), nn.Tanh()) for _ in range(config.layers)]
            self._layers = [nn.Embedding(256, 16), *blocks, nn.Linear(16, 256)]

    def layers(self) -> list[nn.Module]:
        return self._layers

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        losses = cross_entropy(output.flatten(0, 1), targets.flatten(), reduction="none")
        return (losses * torch.where(targets.flatten() == BAD_TOKEN, torch.nan, 1.0)).sum()


class Data:
    """Random tokens in order. Of every four steps, the last two have a bad sample."""

    in_order = repeatable = True

    def __init__(self, config) -> None:
        self._batch_size = config.training.train_batch_size

    def __len__(self) -> int:
        return 1 << 20

    def identity(self) -> str:
        return "spoiled"

    def sample(self, index: int) -> torch.Tensor:
        tokens = torch.randint(BAD_TOKEN, (9,), generator=torch.Generator().manual_seed(index))
        steps_before, place = divmod(index, self._batch_size)
        if steps_before % 4 >= 2 and place == steps_before % self._batch_size:
            tokens[4] = BAD_TOKEN
        return tokens


SETTINGS = ("--model.name=support.models.spoiled:Model", "--data.source=support.models.spoiled:Data")
