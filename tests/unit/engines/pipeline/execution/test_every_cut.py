"""Random models have the same bits with every cut, also in a recovery, and the gradients of plain torch."""

from collections import Counter
from itertools import pairwise

import pytest
import torch
from support.models.random_models import CONTAINERS, LAYOUTS, OPERATIONS, VALUES, draw_model, loss_sum, runs_in_torch
from support.stages import compute, whole_stage

from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.shards.gradients import SummingSink

MODELS_PER_CASE = 50
CASES_IN_CI = 6


class Batch:
    def __init__(self, inputs, targets):
        self.inputs, self.targets = inputs, targets

    def ids(self, step, micro_batch):
        return (micro_batch,)

    def batch(self, ids):
        return self.inputs, self.targets


@pytest.fixture
def summed(monkeypatch):
    """The gradients by name, as they enter the sums, before these round them."""
    gradients = {}

    def add(sink, parameter, gradient):
        if (target := sink._targets.get(parameter)) is not None:
            gradients[target.name] = gradients.get(target.name, 0) + gradient.double()

    monkeypatch.setattr(SummingSink, "add", add)
    return gradients


def in_torch(net, inputs, targets, divisor):
    net.zero_grad()
    loss = loss_sum(net(inputs.clone()), targets) / divisor
    loss.backward()
    gradients = {name: weight.grad.double() for name, weight in net.named_parameters() if weight.grad is not None}
    net.zero_grad()
    return gradients | {"loss": loss.detach().double()}


def distance(results, right):
    scale = max(value.abs().max() for value in right.values())
    return max((results[name] - value).abs().max() for name, value in right.items()) / scale


def check_model(seed, summed):
    net, shape, _ = draw_model(seed)
    inputs, targets = torch.randn(shape), torch.randn(shape[0], shape[2])
    worker = whole_stage(Layers(net, seed=0, loss=loss_sum), source=Batch(inputs, targets), checkpointing=seed % 6 == 0)
    right = in_torch(net, inputs, targets, worker.loss.targets_per_step)
    # Rounding is judged by the model's own sensitivity: how far the inputs' last bits move torch's result.
    slack = 10 * distance(in_torch(net, inputs * (1 + 2**-22), targets, worker.loss.targets_per_step), right)

    def piped(cuts, lowest=0):
        summed.clear()
        way = [(0, *segment) for segment in pairwise([0, *cuts, len(net)])]
        loss = compute([worker], way, 0, ((lowest, len(net)),))
        return summed | {"loss": torch.tensor(loss, dtype=torch.float64)}

    whole = piped(())
    assert whole.keys() == right.keys(), f"seed {seed}: the same weights get a gradient"
    assert distance(whole, right) < 2e-5 + slack, f"seed {seed}"
    all_cuts = range(1, len(net))
    for cuts, lowest in [(all_cuts, 0), *(([cut], lowest) for cut in all_cuts for lowest in (0, cut))]:
        results = piped(cuts, lowest)
        needed = [name for name in whole if name == "loss" or int(name[0]) >= lowest]
        assert results.keys() == {*needed}, f"seed {seed}, cuts {cuts}"
        assert all(torch.equal(results[name], whole[name]) for name in needed), f"seed {seed}, cuts {cuts}"


@pytest.mark.parametrize(
    "case", [*range(CASES_IN_CI), *(pytest.param(case, marks=pytest.mark.slow) for case in range(CASES_IN_CI, 20))]
)
def test_every_cut_has_the_bits_of_none_and_the_gradients_of_torch(case, summed):
    seeds = range(case * MODELS_PER_CASE, (case + 1) * MODELS_PER_CASE)
    valid = [seed for seed in seeds if runs_in_torch(draw_model(seed))]
    assert len(valid) > 0.8 * len(seeds)
    for seed in valid:
        check_model(seed, summed)


@pytest.mark.parametrize("seed", [323, 767])
def test_real_views_of_a_complex_tensor_may_overlap(seed, summed):
    assert "rotary" in draw_model(seed).ingredients
    check_model(seed, summed)


def test_the_models_have_every_ingredient_several_times():
    counts = Counter(name for seed in range(CASES_IN_CI * MODELS_PER_CASE) for name in draw_model(seed).ingredients)
    assert all(counts[name] >= 5 for name in (*CONTAINERS, *LAYOUTS, *OPERATIONS, *VALUES)), counts
