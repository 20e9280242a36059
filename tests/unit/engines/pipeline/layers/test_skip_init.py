"""A layer is built without its initial weights where nothing else in it depends on them, and as ever where it does."""

from functools import partial

import pytest
import torch
from torch import nn

from elaswave import LayerSpec
from elaswave.config import Model
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.module_copies import SkipInit
from elaswave.engines.pipeline.models.gpt import GPT


class Plain(nn.Module):
    """What layers are mostly made of."""

    def __init__(self) -> None:
        super().__init__()
        self.mix, self.norm = nn.Linear(6, 6), nn.LayerNorm(6)
        self.attend, self.token = nn.MultiheadAttention(6, 2), nn.Embedding(5, 6)
        self.gain = nn.Parameter(torch.zeros(6))
        nn.init.xavier_normal_(self.token.weight)
        self.register_buffer("mask", torch.ones(6, 6).tril())


class Anchored(nn.Module):
    """Keeps the place where its weights began."""

    def __init__(self) -> None:
        super().__init__()
        self.mix = nn.Linear(6, 6)
        self.register_buffer("anchor", self.mix.weight.detach().clone())


class Projected(nn.Module):
    """Its buffer is drawn after its weights."""

    def __init__(self) -> None:
        super().__init__()
        self.mix = nn.Linear(6, 6)
        self.register_buffer("directions", torch.randn(6, 6))


class Scaled(nn.Module):
    """Keeps a number that it has read off its weights."""

    def __init__(self) -> None:
        super().__init__()
        self.mix = nn.Linear(6, 6)
        self.scale = nn.Buffer(torch.zeros(()))
        self.scale.copy_(self.mix.weight.data.norm())


class Orthogonal(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.mix = nn.Linear(6, 6, bias=False)
        nn.init.orthogonal_(self.mix.weight)


class Aliased(nn.Module):
    """Looks at its weights by another name."""

    def __init__(self) -> None:
        super().__init__()
        memory = torch.zeros(6, 6)
        self.weight = nn.Parameter(memory)
        nn.init.ones_(self.weight)
        self.register_buffer("begin", memory.clone())


class Asserting(nn.Module):
    """Does not go on without good values."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.full((6,), float("nan")))
        nn.init.zeros_(self.weight)
        if not torch.isfinite(self.weight).all():
            raise ValueError("not a number")


class Rejecting(nn.Module):
    """Draws until it likes what it gets."""

    def __init__(self) -> None:
        super().__init__()
        self.mix = nn.Linear(6, 6, bias=False)
        while self.mix.weight.mean() < 0.2:
            nn.init.uniform_(self.mix.weight, -0.1, 1.0)


def layers_of(kind):
    return Layers([LayerSpec(kind)], seed=3, loss=lambda output, targets: output.sum())


def buffers(module):
    return {name: buffer.clone() for name, buffer in module.named_buffers()}


@pytest.mark.parametrize("kind", [Plain, Anchored, Projected, Scaled, Orthogonal, Aliased, Asserting, Rejecting])
def test_all_but_the_parameters_has_the_same_bits(kind):
    layers = layers_of(kind)
    wanted = layers.build(0)
    for _ in range(2):
        built = layers.build_uninitialised(0)
        assert built.training
        kinds = [(name, p.shape, p.dtype, p.requires_grad) for name, p in built.named_parameters()]
        assert kinds == [(name, p.shape, p.dtype, p.requires_grad) for name, p in wanted.named_parameters()]
        found, expected = buffers(built), buffers(wanted)
        assert found.keys() == expected.keys()
        assert all(torch.equal(found[name], expected[name]) for name in expected)


@pytest.mark.parametrize("kind", [Plain, Anchored, Projected, Scaled, Orthogonal, Aliased, Rejecting])
def test_what_depends_on_values_is_noticed(kind):
    with SkipInit() as unfilled:
        kind()
    assert unfilled.is_safe is (kind is Plain)


def test_nothing_is_written_into_parameters():
    memory = torch.full((6, 6), 7.0)

    def build():
        layer = nn.Linear(6, 6, bias=False)
        layer.weight = nn.Parameter(memory)
        nn.init.normal_(layer.weight)
        with torch.no_grad():
            layer.weight.mul_(3.0).zero_()
            layer.weight.copy_(torch.eye(6))
        return layer

    with SkipInit() as unfilled:
        build()
    assert unfilled.is_safe
    assert torch.equal(memory, torch.full((6, 6), 7.0))
    build()
    assert torch.equal(memory, torch.eye(6))


def test_layers_of_the_package_are_built_without_drawing(monkeypatch):
    layers = Layers(GPT(Model(layers=2, width=16, heads=2, sequence_length=8, tied=True)), seed=3)
    torch.manual_seed(5)
    state = torch.get_rng_state()
    monkeypatch.setattr(layers, "build", partial(pytest.fail, "built with initial values"))
    for number in range(layers.num_layers):
        layers.build_uninitialised(number)
    assert torch.equal(torch.get_rng_state(), state), "the caller's draws are not disturbed"


def test_an_error_of_the_layer_itself_comes_through():
    calls = []

    def build():
        calls.append(None)
        if len(calls) > 1:
            raise RuntimeError("no more layers")
        return nn.Linear(3, 3)

    layers = layers_of(build)
    with pytest.raises(RuntimeError, match="no more layers"):
        layers.build_uninitialised(0)


def test_the_scripts_modules_keep_their_values():
    net = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 3))
    layers = Layers(net, seed=1, loss=lambda output, targets: output.sum())
    assert torch.equal(layers.build_uninitialised(0).weight, net[0].weight)
