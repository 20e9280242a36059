"""Perceptrons learn their images; layers of binary weights draw per sample, by step, and decide by signs."""

import math

import pytest
import torch

from elaswave.config import Model
from elaswave.continual.binary import beta_at, preactivation
from elaswave.engines.pipeline.layers.dropout import set_streams
from elaswave.engines.pipeline.models.build import build_model
from elaswave.lab.images import BinaryLinear
from elaswave.state.rng_resharding import Streams


def layer(**options) -> BinaryLinear:
    torch.manual_seed(1)
    return BinaryLinear(6, 5, layer=3, **options)


def streams(step: int = 1, samples=(4, 7)) -> Streams:
    found = Streams(9)
    found.select(step, samples)
    return found


@pytest.mark.parametrize(("anneal_steps", "step", "beta"), [(0, 5, 1.0), (10, 5, 10 * math.tanh(1.1))])
def test_a_layer_draws_the_sums_of_its_weights(anneal_steps, step, beta):
    module, x = layer(anneal_steps=anneal_steps), torch.randn(2, 6)
    set_streams(module, streams(step))
    noise = streams(step).normals(3, 0, (2, 5))
    torch.testing.assert_close(module(x), preactivation(x, module.field, beta, noise))


def test_draws_belong_to_samples_and_steps():
    module, x = layer(), torch.randn(2, 6)
    set_streams(module, streams())
    together = module(x)
    set_streams(module, streams(samples=(7,)))
    torch.testing.assert_close(module(x[1:]), together[1:])
    set_streams(module, streams(step=2))
    assert not torch.equal(module(x), together)


def test_without_draws_weights_are_signs():
    module, x = layer(), torch.randn(2, 6)
    expected = x @ module.field.sign() / math.sqrt(6)
    torch.testing.assert_close(module(x), expected)
    set_streams(module, streams())
    torch.testing.assert_close(module.eval()(x), expected)


def test_a_source_of_masks_alone_will_not_do():
    class Masks:
        def mask(self, layer, site, shape, keep):
            return torch.ones(shape, dtype=torch.bool)

    module = layer()
    set_streams(module, Masks())
    with pytest.raises(TypeError, match="Masks draws no noise"):
        module(torch.randn(2, 6))


def test_the_inverse_temperature_rises_and_stays():
    values = [beta_at(step, 20) for step in range(1, 31)]
    assert values == sorted(values)
    assert values[19:] == [pytest.approx(10 * math.tanh(2.1))] * 11


@pytest.mark.parametrize("name", ["perceptron", "binary"])
def test_it_learns_a_few_images(name):
    config = Model(name=name, layers=1, width=32, heads=1, sequence_length=16, classes=3)
    model = build_model(config, 1)
    torch.manual_seed(2)
    layers = [spec.build() for spec in model.layers()]
    classes = torch.arange(12)[:, None] % 3
    images = torch.randint(0, 256, (3, 16))[classes[:, 0]]
    parameters = [parameter for module in layers for parameter in module.parameters()]
    optimizer = torch.optim.Adam(parameters, lr=0.05)
    source, losses = Streams(3), []
    for module in layers:
        set_streams(module, source)
    for step in range(1, 201):
        source.select(step, range(12))
        x = images
        for module in layers:
            x = module(x)
        loss = model.loss_sum(x, classes) / 12
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert sum(losses[-20:]) < 0.5 * sum(losses[:20])
