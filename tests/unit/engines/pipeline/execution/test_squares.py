"""In measured steps sums hold squared gradients per sample: those of autograd, whoever computes which layers."""

from functools import cache
from itertools import pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.stages import (
    MICRO_BATCHES,
    compute,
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
from torch.nn import functional

from elaswave.engines.pipeline.layers.dropout import KeyedDropout
from elaswave.engines.pipeline.layers.messages import ActivationMessage

DEPTH, WIDTH, TARGETS = 4, 6, 3
MEASURED = 2


class Twice(nn.Module):
    """A linear layer that is used twice, a norm and a dropout: gradients that come in parts, and at once."""

    def __init__(self, layer: int) -> None:
        super().__init__()
        torch.manual_seed(layer)
        self.mix, self.norm = nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH)
        self.dropout = KeyedDropout(0.2, layer=layer, site=0)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.dropout(self.mix(torch.tanh(self.mix(self.norm(x)))))


class Chain:
    """A few of them; three share a matrix, and two a vector."""

    def layers(self) -> list[nn.Module]:
        layers = [Twice(number) for number in range(DEPTH)]
        layers[3].mix.weight = layers[2].mix.weight = layers[0].mix.weight
        layers[3].norm.weight = layers[1].norm.weight
        return layers

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return functional.cross_entropy(output.float().flatten(0, 1), targets.flatten(), reduction="sum")


class Singles:
    """One sample per micro-batch, with some targets."""

    def ids(self, step: int, micro_batch: int) -> tuple[int, ...]:
        return (step * MICRO_BATCHES + micro_batch,)

    def batch(self, ids):
        generator = torch.Generator().manual_seed(ids[0])
        x = torch.randn((1, TARGETS, WIDTH), generator=generator)
        return x, torch.randint(0, WIDTH, (1, TARGETS), generator=generator)


def worker(held=range(DEPTH), layers=None, **options):
    made = empty_stage(layers or layers_of(Chain()), source=Singles(), **options)
    made.loss.targets_per_step = MICRO_BATCHES * TARGETS
    made.loss.samples_per_step = MICRO_BATCHES
    made.loss.has_single_samples = True
    return hold(made, held)


@cache
def reference(**options):
    alone = worker(**options)
    for micro_batch in range(MICRO_BATCHES):
        compute([alone], [(0, 0, DEPTH)], micro_batch, step=MEASURED)
    return sums_of([alone])


def test_sums_are_mean_squares_of_single_samples():
    alone = worker()
    expected = {unit: torch.zeros_like(part, dtype=torch.float64) for unit, part in sums_of([alone]).items()}
    for micro_batch in range(MICRO_BATCHES):
        probe = worker()
        probe.loss.has_single_samples = False
        compute([probe], [(0, 0, DEPTH)], micro_batch, step=MEASURED)
        for unit, part in sums_of([probe]).items():
            sample = part.double() * 2.0**-44 * MICRO_BATCHES  # of the sample's mean loss
            expected[unit] += sample.square() / MICRO_BATCHES
    for unit, part in reference().items():
        torch.testing.assert_close(part.double() * 2.0**-44, expected[unit], rtol=1e-4, atol=1e-12)
        assert (part >= 0).all()


def test_other_steps_add_gradients():
    ours, theirs = worker(), empty_stage(layers_of(Chain()), source=Singles())
    ours.loss.has_single_samples = False
    theirs.loss.targets_per_step = MICRO_BATCHES * TARGETS
    hold(theirs, range(DEPTH))
    losses = [compute([one], [(0, 0, DEPTH)], 0, step=MEASURED + 1) for one in (ours, theirs)]
    assert losses[0] == losses[1]
    assert same_sums(sums_of([ours]), sums_of([theirs]))


@settings(deadline=None, max_examples=15)
@given(data=st.data())
def test_any_segments_and_any_order_give_the_bits_of_one_segment(data):
    members = [worker(checkpointing=data.draw(st.booleans())) for _ in range(2)]
    routes = []
    for _ in range(MICRO_BATCHES):
        bounds = [0, *sorted(data.draw(st.sets(st.integers(1, DEPTH - 1)))), DEPTH]
        routes.append([(data.draw(st.integers(0, 1)), a, b) for a, b in pairwise(bounds)])
    everything = ((0, DEPTH),)
    for work in (compute_forward, compute_backward):
        for micro_batch in data.draw(st.permutations(range(MICRO_BATCHES))):
            work(members, routes[micro_batch], micro_batch, everything, MEASURED)
    for micro_batch in data.draw(st.permutations(range(MICRO_BATCHES))):
        compute_weights(members, routes[micro_batch], micro_batch, everything)
    assert same_sums(sums_of(members), reference())


def test_what_is_to_be_added_at_once_waits_for_its_other_parts():
    alone = worker()
    for micro_batch in range(MICRO_BATCHES):
        alone.stage.forward(MEASURED, micro_batch, 0, DEPTH, ActivationMessage(), ((0, DEPTH),))
        alone.stage.backward_input(MEASURED, micro_batch, 0, DEPTH, ActivationMessage(), at_once=True)
        alone.stage.backward_weight(micro_batch, 0, DEPTH)
    assert same_sums(sums_of([alone]), reference())


def test_a_square_that_is_infinite_is_named():
    alone = worker()
    alone.held.modules[DEPTH - 1].register_forward_hook(lambda module, inputs, output: output * 1e25)
    compute([alone], [(0, 0, DEPTH)], 0, step=MEASURED)
    assert "micro-batch 0 has a gradient of inf" in alone.gradients.not_finite.cause


@pytest.mark.parametrize("lost", [1, 2, 3])
def test_layers_whose_sums_were_lost_are_computed_again_alone(lost):
    members = [worker(), worker()]
    for micro_batch in range(MICRO_BATCHES):
        for missing in ((lost, DEPTH), (0, lost)):
            compute(members, [(0, 0, 2), (1, 2, DEPTH)], micro_batch, (missing,), MEASURED)
    assert same_sums(sums_of(members), reference())
