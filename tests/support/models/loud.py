"""A model whose gradients are of another size in every step, from far above to far below what sums hold at first."""

from functools import partial

import torch
from torch import nn

from elaswave.config import Config, Model
from elaswave.engines.pipeline.layers.spec import LayerSpec

WIDTH, BATCH, STEPS = 8, 16, 6
LOUDNESS = (1e6, 1e6, 1e-5, 1.0, 1e7, 1e-4)
"""What every loss of a step is multiplied by."""
TOML = f"""
[model]
name = "support.models.loud:Speaker"
[data]
source = "support.models.loud:Samples"
[training]
steps = {STEPS}
train_batch_size = {BATCH}
micro_batch_size = 2
clip_norm = 100.0
[optimizer]
warmup_steps = 2
"""


class Speaker:
    def __init__(self, config: Model) -> None:
        pass

    def layers(self) -> list[LayerSpec]:
        middle = [LayerSpec(lambda: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())) for _ in range(3)]
        return [*middle, LayerSpec(partial(nn.Linear, WIDTH, 1))]

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, int]:
        values, loudness = targets.unbind(-1)
        return ((output.squeeze(-1) - values).square() * loudness).sum(), len(targets)


class Samples:
    in_order = True

    def __init__(self, config: Config) -> None:
        pass

    def __len__(self) -> int:
        return STEPS * BATCH

    def sample(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.randn(WIDTH, generator=torch.Generator().manual_seed(index))
        return x, torch.tensor([x.sum().sin().item(), LOUDNESS[index // BATCH % STEPS]])

    def batch(self, ids: list[int]) -> tuple[torch.Tensor, torch.Tensor]:
        inputs, targets = zip(*map(self.sample, ids), strict=True)
        return torch.stack(inputs), torch.stack(targets)

    def identity(self) -> str:
        return "loud"
