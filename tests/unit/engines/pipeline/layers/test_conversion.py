"""`training.convert` changes the copies of blocks, which keep their weights and are compared with their shards."""

from types import MethodType

import pytest
import torch
from support.lazy import Lazy, needs
from support.models.groups import Group, assert_alike, saved, stock_gradients, token_batches
from support.scripts.pretrained_script import make_model, train
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.base.degrees import Degrees
from elaswave.config import Config, Model, Training
from elaswave.config.loading import names_user_code
from elaswave.engines.pipeline.layers.conversion import conversion_for
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup
from elaswave.engines.pipeline.parallel.sharded_layers import ShardedLayers
from elaswave.errors import ConfigError

torchao = Lazy("torchao.float8")
with_packages = needs("hf,fp8", "transformers", "torchao")
TWO = Degrees(tensor=2)


class Doubling(nn.Linear):
    def forward(self, x):
        return super().forward(2 * x)


def doubling_like(linear):
    new = Doubling(linear.in_features, linear.out_features)
    new.weight, new.bias = linear.weight, linear.bias
    return new


def double(block):
    block.mlp.down_proj = doubling_like(block.mlp.down_proj)
    block.mlp.up_proj.register_forward_hook(lambda module, inputs, output: -output)


def to_float8(block):
    torchao.convert_to_float8_training(block, config=torchao.Float8LinearConfig(emulate=True))


def fuse(block):
    def forward(mlp, x):
        return functional.linear(mlp.act_fn(mlp.gate_proj(x)) * mlp.up_proj(x), mlp.down_proj.weight)

    block.mlp.forward = MethodType(forward, block.mlp)


def fuse_later(block):
    if block.self_attn.layer_idx:
        fuse(block)


def fuse_in_float8(block):
    to_float8(block)
    fuse(block)


def fuse_gpt(block):
    block.forward = lambda x: x + functional.linear(block.widen(x), block.narrow.weight)


def conversion_of(function, layers, precision="fp32"):
    return conversion_for(Training(convert=f"{__name__}:{function.__name__}", precision=precision), layers, None)


def compare(model, function, precision="fp32"):
    layers = Layers(model, seed=0)
    sharded = ShardedLayers(layers, ModelParallelGroup(TWO))
    sharded.conversion = conversion_of(function, layers, precision)
    sharded.compare_with_whole(token_batches(1, 256)[0][0])


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    stock = make_model("llama", num_hidden_layers=2, mlp_bias=True)
    for block in stock.model.layers:
        nn.init.normal_(block.mlp.down_proj.bias)
    return stock, saved(stock, tmp_path_factory.mktemp("llama"))


@with_packages
def test_a_group_has_the_gradients_of_the_converted_model(llama):
    stock, model = llama
    batches = token_batches(1, 256)
    found = Group(model, TWO, converter=conversion_of(double, Layers(model, seed=0))).run(batches)
    for block in stock.model.layers:
        double(block)
    assert_alike(found, stock_gradients(stock, batches))


@with_packages
@pytest.mark.parametrize(("function", "precision"), [(double, "fp32"), (double, "bf16"), (to_float8, "bf16")])
def test_right_conversions_pass_the_comparison_however_they_round(llama, function, precision):
    compare(llama[1], function, precision)


@with_packages
def test_a_mixture_of_experts_in_float8_passes_although_its_routers_may_choose_otherwise(tmp_path):
    compare(saved(make_model("qwen3_moe", num_hidden_layers=2), tmp_path), to_float8, "bf16")


@with_packages
@pytest.mark.parametrize(("function", "layer"), [(fuse, 0), (fuse_later, 1), (fuse_in_float8, 0)])
def test_a_conversion_that_reads_a_weight_cut_by_rows_is_refused(llama, function, layer):
    with pytest.raises(ConfigError, match=rf"converted layer model\.layers\.{layer}, it computes other values"):
        compare(llama[1], function, "bf16")


def test_the_built_in_model_is_compared_once_it_is_converted():
    with pytest.raises(ConfigError, match=r"converted layer blocks\.0"):
        compare(GPT(Model(layers=1, width=16, heads=2, sequence_length=7)), fuse_gpt)


def renews(block):
    block[0] = nn.Linear(4, 4)


def adds(block):
    block.append(nn.LayerNorm(4))


def renames(block):
    block[0] = nn.Sequential(block[0])


def freezes(block):
    block.requires_grad_(False)


def writes(block):
    nn.init.zeros_(block[0].bias)


def returns_another(block):
    return nn.Sequential(*block)


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (renews, r"replaces or renames 0\.0\.weight"),
        (adds, r"renames 0\.1\.weight"),
        (renames, r"renames 0\.0\.weight"),
        (freezes, r"changes 0\.0\.weight"),
        (writes, r"changes 0\.0\.bias"),
        (returns_another, "returns a new module"),
        (double, "fails for layer 0 with AttributeError"),
    ],
)
def test_a_conversion_must_keep_the_parameters(function, words):
    layers = Layers([nn.Sequential(nn.Linear(4, 4))], seed=0, loss=nn.MSELoss())
    with pytest.raises(ConfigError, match=words):
        conversion_of(function, layers).apply_function("0", layers.build(0))


def change_own(block):
    if isinstance(block, nn.Sequential):
        block[0] = doubling_like(block[0])
        block[1].register_forward_hook(lambda module, inputs, output: -output)


def test_a_script_trains_the_converted_layers_with_its_hooks_and_keeps_its_own_modules():
    def run(*words):
        torch.manual_seed(0)
        net = nn.Sequential(nn.Sequential(nn.Linear(4, 8), nn.Tanh()), nn.Linear(8, 2))
        x = torch.randn(16, 4)
        net[0][0].register_forward_hook(lambda module, inputs, output: output + 1)
        if not words:
            net[0][0].__class__ = Doubling
            net[0][1].register_forward_hook(lambda module, inputs, output: -output)
        config = ew.load_config(None, ["--training.steps=3", "--run.progress=false", *words])
        return net, train(net, TensorDataset(x, x[:, :2]), config, loss=nn.MSELoss())

    net, losses = run(f"--training.convert={__name__}:change_own")
    assert losses == run()[1]
    assert type(net[0][0]) is nn.Linear
    assert not net[0][1]._forward_hooks


def test_a_config_with_a_conversion_names_code():
    assert names_user_code(Config(training=Training(convert="some.module:function")))
