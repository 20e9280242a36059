"""State in a layer's attributes is refused in the first step if an output depends on it; caches and notes are not."""

from types import SimpleNamespace

import pytest
import torch
from support.stages import WIDTH, Calls, Vectors, first_stage, loss_with_cuts, squared_error
from torch import nn

from elaswave import LayerSpec
from elaswave.errors import ConfigError


def counts(state, x):
    state.calls += 1
    return x * min(1.0, state.calls / 50)


def counts_far(state, x):
    state.calls += 1
    return 2 * x if state.calls > 1000 else x


def counts_inside(state, x):
    state.inner.calls["all"] += 1
    return x


def appends(state, x):
    state.history.append(x.detach().std())
    return x


def averages(state, x):
    state.mean.lerp_(x.detach().mean(), 0.01)
    return x - state.mean


def keeps_the_largest(state, x):
    state.largest = max(state.largest, x.abs().max().item())
    return x / state.largest


def starts_from_data(state, x):
    state.cache = x.detach().std() if state.cache is None else state.cache
    return x / state.cache


def adds_the_last(state, x):
    before, state.cache = state.cache, x.detach()
    return x if before is None else x + before


def caches(state, x):
    state.cache = torch.arange(WIDTH).cos() if state.cache is None else state.cache
    return x + state.cache


def logs(state, x):
    state.last = {"input": x.detach(), "spread": x.std().item()}
    return x


def layer_that(function):
    layer = Calls(lambda linear, x: linear(function(linear, x)))
    inner = SimpleNamespace(calls={"all": 0})
    vars(layer.linear).update(calls=0, inner=inner, history=[], mean=torch.zeros(()), largest=0.0, cache=None)
    return layer


@pytest.mark.parametrize("cuts", [(), (1, 2)])
@pytest.mark.parametrize("as_spec", [False, True])
@pytest.mark.parametrize("function", [counts, counts_far, averages, keeps_the_largest, starts_from_data, adds_the_last])
def test_a_layer_that_keeps_state_is_refused(function, as_spec, cuts):
    layer = LayerSpec(lambda: layer_that(function)) if as_spec else layer_that(function)
    with pytest.raises(ConfigError, match=r"layer 1.*keep nothing from one micro-batch to the next"):
        loss_with_cuts(first_stage([nn.Linear(WIDTH, WIDTH), layer, nn.Linear(WIDTH, WIDTH)]), *cuts)


def test_a_value_that_a_layer_leaves_for_another_in_an_attribute_is_refused():
    layers = [layer_that(lambda state, x: state.masks.setdefault("last", x.detach() > 0) * x), layer_that(caches)]
    layers[0].linear.masks = layers[1].linear.masks = {}
    with pytest.raises(
        ConfigError, match=r"layer 0.*writes into its attribute linear\.masks, which other layers share"
    ):
        loss_with_cuts(first_stage(layers))


def test_a_counter_outside_of_the_layer_is_refused():
    outside = SimpleNamespace(calls=0)
    with pytest.raises(ConfigError, match="gives other values for the same input"):
        loss_with_cuts(first_stage([Calls(lambda linear, x: linear(counts(outside, x)))]))


@pytest.mark.parametrize("function", [caches, logs, counts_inside, appends])
def test_caches_and_logs_train_as_in_torch_also_if_the_script_calls_the_layer(function):
    net = nn.Sequential(nn.Linear(WIDTH, WIDTH), layer_that(function))
    worker = first_stage(net)
    first = loss_with_cuts(worker, 1)
    assert first == pytest.approx(squared_error(net(Vectors.inputs), Vectors.targets).item())
    assert loss_with_cuts(worker, step=2) == first
