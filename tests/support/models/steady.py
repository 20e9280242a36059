"""A model whose layers take a fixed time on any machine, so that who is slow is a matter of the scenario alone."""

from functools import partial

import torch
from torch.nn import functional

from elaswave.config import Config, Model
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.lab.bench.workloads.fixed_time_layers import PacedBlock, Vectors

LAYER_S = 0.006
WIDTH = 64
SEQUENCE_LENGTH = 8


class Steady:
    """Blocks that mostly sleep."""

    layer_s = LAYER_S

    def __init__(self, config: Model) -> None:
        self._config = config

    def layers(self) -> list[LayerSpec]:
        make = partial(PacedBlock, WIDTH, self.layer_s)
        return [LayerSpec(make, name=f"blocks.{i}") for i in range(self._config.layers)]

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return functional.mse_loss(output, targets, reduction="sum")


class Quick(Steady):
    """The same numbers without sleep."""

    layer_s = 0.0


class SteadyVectors(Vectors):
    """Random vectors for it."""

    def __init__(self, config: Config) -> None:
        super().__init__(SEQUENCE_LENGTH, WIDTH)
