"""Every kind of layer whose sums would not be exact is refused, by name and with its remedy; all others pass."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import utils
from torch.nn.utils import prune

from elaswave.engines.pipeline.layers.dropout import KeyedDropout
from elaswave.engines.pipeline.layers.module_copies import check_layer
from elaswave.engines.pipeline.layers.spec import model_error
from elaswave.errors import ConfigError


class Net:
    """What the errors name."""


def within(layer: nn.Module) -> nn.Module:
    """The layer as part of another."""
    return nn.Sequential(nn.Tanh(), nn.ModuleDict({"inner": layer}))


def frozen(name: str) -> nn.Module:
    layer = nn.Linear(2, 2)
    layer.get_parameter(name).requires_grad_(False)
    return layer


def waiting(name: str) -> nn.Module:
    layer = nn.Linear(2, 2)
    layer.get_parameter(name).register_post_accumulate_grad_hook(lambda parameter: None)
    return layer


def stale(layer: nn.Module) -> nn.Module:
    layer.doubled = layer.weight * 2
    return layer


MIXES = r"\(\w*BatchNorm\w*\) mixes samples and keeps statistics: use LayerNorm, freeze it with eval\(\)"
REFUSED = [
    *((partial(kind, 3), MIXES) for kind in (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)),
    (partial(nn.BatchNorm1d, 3, affine=False, track_running_stats=False), MIXES),
    (lambda: utils.spectral_norm(nn.Linear(2, 2)), r"improves an estimate in each forward \(spectral_norm\)"),
]
"""Modules without a problem in their parameters."""
REFUSED_PARAMETERS = [
    (partial(nn.LazyLinear, 2), "weight", "has no shape yet; give its sizes"),
    (partial(nn.Linear, 2, 2, dtype=torch.bfloat16), "weight", "is torch.bfloat16; use torch.float32, and autocast"),
    (partial(nn.Linear, 2, 2, dtype=torch.float64), "weight", "is torch.float64; use torch.float32, and autocast"),
    (lambda: waiting("weight"), "weight", "has a hook for its accumulated gradient, .*; use register_hook"),
    (lambda: stale(nn.Linear(2, 2)), "doubled", "was computed from parameters when the layer was made"),
]
PASS = [
    nn.Tanh,
    partial(nn.Linear, 2, 2),
    partial(nn.LayerNorm, 4),
    partial(nn.GroupNorm, 2, 4),
    partial(nn.Embedding, 4, 2, max_norm=1.0),
    partial(nn.Dropout, 0.1),
    partial(frozen, "bias"),
    partial(KeyedDropout, 0.5, layer=0, site=0),
    partial(nn.TransformerEncoderLayer, 8, 2, 8, 0.1),
    lambda: prune.l1_unstructured(nn.Linear(2, 2), "weight", 0.5),
    lambda: utils.parametrizations.weight_norm(nn.Linear(2, 2)),
]


@pytest.mark.parametrize(("make", "reason"), REFUSED)
def test_modules_that_draw_or_mix_are_refused_wherever_they_are(make, reason):
    with pytest.raises(ConfigError, match=rf"^model = 'Net': blocks.3 {reason}") as caught:
        check_layer(Net(), "blocks.3", make())
    assert caught.value.key == "model"
    with pytest.raises(ConfigError, match=rf"^model = 'Net': blocks.3.1.inner {reason}"):
        check_layer(Net(), "blocks.3", within(make()))


@pytest.mark.parametrize(("make", "name", "reason"), REFUSED_PARAMETERS)
def test_parameters_that_cannot_be_summed_are_refused_wherever_they_are(make, name, reason):
    with pytest.raises(ConfigError, match=rf"^model = 'Net': head.{name} {reason}"):
        check_layer(Net(), "head", make())
    with pytest.raises(ConfigError, match=rf"^model = 'Net': head.1.inner.{name} {reason}"):
        check_layer(Net(), "head", within(make()))


@pytest.mark.parametrize("make", PASS)
def test_other_layers_pass(make):
    check_layer(Net(), "0", make())
    check_layer(Net(), "0", within(make()))


def test_a_layer_on_the_meta_device_is_checked_too():
    with torch.device("meta"):
        check_layer(Net(), "0", nn.Linear(1 << 20, 1 << 20))
        with pytest.raises(ConfigError, match=r"is torch\.float16"):
            check_layer(Net(), "0", nn.Linear(2, 2).half())


def test_buffers_may_be_of_any_kind():
    layer = nn.Linear(2, 2)
    layer.register_buffer("table", torch.ones(2, dtype=torch.int64))
    layer.register_buffer("small", torch.ones(2, dtype=torch.float16))
    check_layer(Net(), "0", layer)


def test_the_first_problem_is_told():
    both = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2).double())
    with pytest.raises(ConfigError, match=r"0.1.weight is torch.float64"):
        check_layer(Net(), "0", both)


def test_an_error_names_the_kind_of_the_model():
    error = model_error(Net(), "because")
    assert (error.key, error.value, error.remedy) == ("model", "Net", "because")
