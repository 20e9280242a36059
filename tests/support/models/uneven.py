"""Sentences of any length, padded with what does not count, and a model that learns them; named in a config.

The rows of its table of words are limited, and some lie in two shards.
"""

from functools import partial

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from elaswave.config import Config, Model
from elaswave.engines.pipeline.layers.spec import LayerSpec

WORDS, WIDTH = 48, 24
LENGTHS = (1, 11, 4, 0, 2, 7)
TOML = """
[model]
name = "support.models.uneven:Speaker"
[data]
source = "support.models.uneven:Sentences"
[training]
steps = 6
train_batch_size = 16
micro_batch_size = 2
clip_norm = 0.1
[optimizer]
warmup_steps = 2
[parallelism]
stages = 2
"""


class Speaker:
    def __init__(self, config: Model) -> None:
        pass

    def layers(self) -> list[LayerSpec]:
        middle = [LayerSpec(lambda: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())) for _ in range(3)]
        return [
            LayerSpec(partial(nn.Embedding, WORDS, WIDTH, max_norm=4.5)),
            *middle,
            LayerSpec(partial(nn.Linear, WIDTH, WORDS)),
        ]

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return cross_entropy(output.flatten(0, 1), targets.flatten(), reduction="sum")


class Sentences:
    def __init__(self, config: Config) -> None:
        pass

    def __len__(self) -> int:
        return 97

    def sample(self, index: int) -> torch.Tensor:
        size = LENGTHS[index % len(LENGTHS)] + 2
        return torch.randint(0, WORDS, (size,), generator=torch.Generator().manual_seed(index))

    def batch(self, ids: list[int]) -> tuple[torch.Tensor, torch.Tensor]:
        found = [self.sample(index) for index in ids]
        inputs = pad_sequence([x[:-1] for x in found], batch_first=True)
        return inputs, pad_sequence([x[1:] for x in found], batch_first=True, padding_value=-100)

    def identity(self) -> str:
        return "sentences"
