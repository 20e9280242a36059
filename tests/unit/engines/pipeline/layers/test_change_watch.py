"""A layer that keeps anything from one micro-batch to the next is found out, however it writes."""

from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.nn import functional

from elaswave.engines.pipeline.layers.module_copies import SMALL_BYTES, ChangeWatch
from elaswave.errors import ConfigError

Write = Callable[[nn.Module], None]


class Layer(nn.Module):
    """Does something to itself in forward, from some pass on."""

    def __init__(self, write: Write, first: int, size: int) -> None:
        super().__init__()
        self.write, self.left = write, first
        self.weight = nn.Parameter(torch.ones(size))
        self.register_buffer("mean", torch.zeros(size))
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("unknown", torch.tensor([float("nan")]))
        self.register_buffer("turned", torch.ones(2, 3).t())

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.left -= 1
        if self.left <= 0:
            self.write(self)
        return x


def normalise(layer: nn.Module) -> None:
    """Changes the mean without raising its version."""
    version, size = layer.mean._version, len(layer.mean)
    functional.batch_norm(
        torch.randn(4, size, generator=torch.Generator()), layer.mean, torch.ones(size), training=True
    )
    assert layer.mean._version == version


def count(layer: nn.Module) -> None:
    layer.count = layer.count + 1


def clamp(layer: nn.Module) -> None:
    with torch.no_grad():
        layer.weight.clamp_(max=0.5)


def passes(layer: nn.Module, number: int) -> int:
    """How many of so many passes go well."""
    watch = ChangeWatch("1", layer)
    for done in range(number):
        try:
            watch.begin()
            layer(torch.ones(1))
            if watch.end():
                return done
        except ConfigError as error:
            if "keep nothing from one micro-batch to the next" not in str(error):
                raise
            return done
    return number


@pytest.mark.parametrize("write", [normalise, count, lambda layer: layer.count.add_(1)])
@pytest.mark.parametrize("first", [1, 7])
def test_a_small_buffer_that_changes_is_found_at_once(write: Write, first: int):
    assert passes(Layer(write, first, 8), 20) == first - 1


@pytest.mark.parametrize(("write", "size"), [(normalise, SMALL_BYTES), (clamp, 8)])
def test_large_buffers_and_parameters_are_looked_at_in_the_first_passes_and_now_and_then(write: Write, size: int):
    assert passes(Layer(write, 1, size), 20) == 0
    assert passes(Layer(write, 7, size), 20) == 7


def test_what_is_only_read_is_left_alone():
    layer = Layer(lambda layer: None, 1, 8)
    before = {name: buffer.clone() for name, buffer in layer.named_buffers()}
    assert passes(layer, 20) == 20
    for name, buffer in layer.named_buffers():
        assert torch.equal(buffer.nan_to_num(), before[name].nan_to_num()), name
