"""A dropout that a layer calls twice draws two masks, unless the training began when it drew one."""

from collections.abc import Callable
from functools import partial

import pytest
import torch
from support.stages import (
    LAYERS,
    Knot,
    Middle,
    alone,
    compute_backward,
    compute_forward,
    compute_weights,
    empty_stage,
    hold,
    layers_of,
    same_sums,
    sums_of,
)
from torch import nn
from torch.utils.checkpoint import checkpoint

from elaswave.engines.pipeline.layers.dropout import KeyedDropout
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.errors import ConfigError

ALL = ((0, LAYERS),)
WAY = [(0, 0, 2), (1, 2, 4), (0, 4, LAYERS)]


class Varied(Middle):
    def __init__(self, number: int, drop: Callable[..., torch.Tensor]) -> None:
        super().__init__(number)
        self.drop = drop

    def forward(self, parts: tuple[torch.Tensor, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
        return self.drop(self.dropout, self.mix(self.norm(parts[0]))), parts[1]


def model_with(drop: Callable[..., torch.Tensor]) -> Knot:
    class Model(Knot):
        def layers(self) -> list[LayerSpec]:
            first, *_, last = super().layers()
            return [first, *(LayerSpec(partial(Varied, number, drop)) for number in range(1, LAYERS - 1)), last]

    return Model()


def once(dropout: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return dropout(x).tanh()


def twice(dropout: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return dropout(x).tanh() - dropout(x).tanh() + x


def interleaved_sums(model: Knot, *, checkpointing: bool = False) -> dict[int, torch.Tensor]:
    """Sums of two workers that compute two micro-batches forward, before any backward."""
    stages = [hold(empty_stage(layers_of(model), checkpointing=checkpointing), held) for held in ([0, 1, 4], [2, 3])]
    for compute in (compute_forward, compute_backward, compute_weights):
        for micro_batch in (1, 0):
            compute(stages, WAY, micro_batch, ALL)
    return sums_of(stages)


@pytest.mark.parametrize("checkpointing", [False, True])
def test_two_masks_are_the_same_on_any_worker_and_in_a_recomputation(checkpointing: bool):
    losses, sums = alone([0, 1], layers=layers_of(model_with(twice)))
    assert losses != alone([0, 1], layers=layers_of(model_with(twice)), dropout=False)[0], "equal masks would cancel"
    assert same_sums(interleaved_sums(model_with(twice), checkpointing=checkpointing), sums)


def test_a_layers_own_recomputation_gets_its_mask_again_or_is_refused():
    recomputed = partial(checkpoint, use_reentrant=False)
    assert same_sums(interleaved_sums(model_with(partial(recomputed, once))), interleaved_sums(model_with(once)))
    with pytest.raises(ConfigError, match="a checkpoint of its own"):
        interleaved_sums(model_with(partial(recomputed, twice)))


class Difference(nn.Linear):
    """Returns zeros if both calls of its dropout have one mask."""

    def __init__(self) -> None:
        super().__init__(1, 64)
        self.dropout = KeyedDropout(0.5, layer=0, site=0)

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        x = super().forward(input)
        return self.dropout(x) - self.dropout(x)
