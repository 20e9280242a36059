"""A layer's random numbers depend on step and samples, whatever it draws from, and whoever computes it."""

import random

import numpy as np
import pytest
import torch
from support.stages import WIDTH, Calls, first_stage, loss_with_cuts, same_sums, sums_of
from torch import nn

from elaswave import LayerSpec
from elaswave.errors import ConfigError
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, SavedStates

GLOBAL = {"python": random.random, "numpy": np.random.rand, "torch": lambda: torch.rand(()).item()}
OWN = {
    "python": (random.Random, lambda generator: generator.random()),
    "numpy": (np.random.default_rng, lambda generator: generator.random()),
    "old numpy": (np.random.RandomState, lambda generator: generator.rand()),
    "torch": (lambda seed: torch.Generator().manual_seed(seed), lambda own: torch.rand((), generator=own).item()),
}


def scaled_by(draw):
    return Calls(lambda linear, x: linear(x) * draw())


def holding(kind, seed=1):
    make, draw = OWN[kind]
    layer = Calls(lambda linear, x: linear(x) * draw(linear.generator))
    layer.linear.generator = make(seed)
    return layer


def closing_over(kind, seed=1):
    make, draw = OWN[kind]
    generator = make(seed)
    return scaled_by(lambda: draw(generator))


def stage_of(make, **options):
    torch.manual_seed(0)
    return first_stage([nn.Linear(WIDTH, WIDTH), make(), make()], **options)


LAYERS = {
    **{f"global {kind}": lambda kind=kind: scaled_by(GLOBAL[kind]) for kind in GLOBAL},
    **{f"attribute {kind}": lambda kind=kind: holding(kind) for kind in OWN},
    **{f"closure {kind}": lambda kind=kind: closing_over(kind) for kind in OWN},
    "spec": lambda: LayerSpec(lambda: holding("numpy")),
    "now and then": lambda: scaled_by(lambda: np.random.rand() if random.random() < 0.4 else random.random()),
}


@pytest.mark.parametrize("name", LAYERS)
def test_a_new_worker_with_other_cuts_draws_the_same(name):
    old = stage_of(LAYERS[name])
    losses = [loss_with_cuts(old, step=step) for step in range(1, 7)]
    assert len({*losses}) == len(losses)
    for step in range(2, 7):
        new = stage_of(LAYERS[name], checkpointing=True)
        for draw in GLOBAL.values():
            draw()
        of_script = SavedStates(GLOBAL_GENERATORS)
        assert loss_with_cuts(new, 1, 2, step=step) == losses[step - 1]
        assert not of_script.changed()
    old.gradients.begin()
    loss_with_cuts(old, step=6)
    assert same_sums(sums_of([old]), sums_of([new]))


@pytest.mark.parametrize("kind", OWN)
def test_the_seed_of_an_own_generator_counts(kind):
    assert loss_with_cuts(stage_of(lambda: holding(kind, 1))) != loss_with_cuts(stage_of(lambda: holding(kind, 2)))


@pytest.mark.parametrize("draw", [random.SystemRandom().random, lambda: np.random.default_rng().random()])
def test_numbers_that_cannot_be_seeded_are_refused(draw):
    with pytest.raises(ConfigError, match=r"layer 1.*gives other values for the same input"):
        loss_with_cuts(stage_of(lambda: scaled_by(draw)))


@pytest.mark.parametrize("kind", GLOBAL)
def test_a_loss_that_draws_is_refused(kind):
    with pytest.raises(ConfigError, match="the loss draws random numbers"):
        loss_with_cuts(first_stage([nn.Linear(WIDTH, WIDTH)], lambda output, targets: output.sum() * GLOBAL[kind]()))


def test_noise_on_a_gradient_is_refused():
    layer = nn.Linear(WIDTH, WIDTH)
    layer.weight.register_hook(lambda gradient: gradient + torch.randn_like(gradient))
    with pytest.raises(ConfigError, match="draw random numbers in the backward pass"):
        loss_with_cuts(first_stage([layer]))
