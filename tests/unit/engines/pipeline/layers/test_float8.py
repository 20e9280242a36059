"""With fp8, the linear modules of blocks have torchao's products, for any sizes, and no other module has."""

import copy
import sys

import pytest
import torch
from support.lazy import Lazy, needs
from support.models.groups import Group, assert_alike, prepared, saved, token_batches
from support.scripts.pretrained_script import make_model, train
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.config import Model, Training
from elaswave.engines.pipeline.layers.conversion import conversion_for
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.errors import ConfigError

pytestmark = needs("fp8", "torchao", "peft")
float8, torchao = Lazy("elaswave.engines.pipeline.layers.float8"), Lazy("torchao.float8")
FP8, BF16 = Training(precision="fp8"), torch.bfloat16
ATTENTION = {f"self_attn.{letter}_proj" for letter in "qkvo"}


def conversion_of(model, loss=None, worker=None):
    return conversion_for(FP8, Layers(model, seed=0, loss=loss), worker)


def converted_in(model, loss=None):
    layers, conversion = Layers(model, seed=0, loss=loss), conversion_of(model, loss)
    return {
        path
        for number, name in enumerate(layers.names)
        for path, module in prepared(layers, number, BF16, conversion).named_modules(prefix=name)
        if type(module) is float8.Float8Linear or (type(module).__name__ == "Conv1D" and "forward" in vars(module))
    }


def gpt():
    return GPT(Model(layers=2, width=24, heads=6, sequence_length=7, vocabulary=257))


def passes(function, x, *weights):
    output = function(x).relu_()
    return output, *torch.autograd.grad(output.square().sum(), (x, *weights))


def test_a_product_has_the_bits_of_torchaos_module():
    linear = nn.Linear(32, 48, dtype=BF16)
    theirs = torchao.convert_to_float8_training(copy.deepcopy(linear), config=torchao.Float8LinearConfig(emulate=True))
    x = torch.randn(2, 16, 32, dtype=BF16, requires_grad=True)
    found = passes(lambda x: float8.linear(x, linear.weight, linear.bias), x, *linear.parameters())
    torch.testing.assert_close(found, passes(theirs, x, *theirs.parameters()), rtol=0, atol=0)
    assert not torch.equal(found[0], linear(x).relu())


@pytest.mark.parametrize("shape", [(3, 7, 20), (16, 32), (20,), (0, 20)], ids=str)
def test_any_sizes_are_right_and_suit_the_kernel_of_gpus(shape):
    """torch's kernel for the meta device refuses the sizes and layouts that cuBLAS does."""
    operations = []

    class Noting(TorchDispatchMode):
        def __torch_dispatch__(self, operation, types, arguments=(), named=None):
            if any(kind is not torch.Tensor for kind in types):
                return NotImplemented
            operations.append(operation)
            return operation(*arguments, **named or {})

    torch.manual_seed(0)
    x = torch.randn(shape, requires_grad=True)
    weight = torch.randn(shape[-1] // 2, shape[-1], requires_grad=True)
    expected = passes(lambda x: nn.functional.linear(x, weight), x, weight)
    for found, exact in zip(passes(lambda x: float8.linear(x, weight, None), x, weight), expected, strict=True):
        assert found.shape == exact.shape
        assert (found - exact).norm() <= 0.15 * exact.norm()
    x, weight = x.to("meta", BF16), weight.to("meta", BF16)
    with Noting():
        passes(lambda x: float8.linear(x, weight, None), x, weight)
    assert operations.count(torch.ops.aten._scaled_mm.default) == 3


def test_heads_routers_and_adapters_keep_their_products(tmp_path):
    assert converted_in(gpt()) == {f"blocks.{n}.{x}" for n in (0, 1) for x in ("attend", "project", "widen", "narrow")}
    lora = saved(make_model("mixtral", num_hidden_layers=1), tmp_path / "lora", {"target_modules": ["o_proj"]})
    adapted = {name.replace("o_proj", "o_proj.base_layer") for name in ATTENTION}
    assert converted_in(lora) == {f"model.layers.0.{name}" for name in adapted}
    gpt2 = saved(make_model("gpt2", num_hidden_layers=1), tmp_path / "gpt2")
    assert len(converted_in(gpt2)) == 4
    mixture = nn.ModuleDict({"choose": nn.Linear(8, 3), "experts": nn.ModuleList(nn.Linear(8, 8) for _ in range(3))})
    own = [nn.Linear(8, 8), mixture, nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 5)), nn.Tanh()]
    assert converted_in(own, nn.MSELoss()) == {"0", "1.experts.0", "1.experts.1", "1.experts.2", "2.0"}


@pytest.mark.parametrize(
    ("kind", "degrees"),
    [("gpt", Degrees(tensor=2)), ("gpt2", NO_GROUPS), ("lora", Degrees(tensor=2)), ("mixtral", Degrees(expert=2))],
)
def test_gradients_are_near_those_of_float32_and_keep_their_bits_when_recomputed(kind, degrees, tmp_path):
    options = {"target_modules": ["o_proj", "up_proj"], "init_lora_weights": False} if kind == "lora" else None
    settings = {"num_local_experts": 4, "num_experts_per_tok": 4} if kind == "mixtral" else {}  # so no choice flips
    stock = None if kind == "gpt" else make_model("llama" if options else kind, num_hidden_layers=1, **settings)
    model = gpt() if stock is None else saved(stock, tmp_path, options)
    batches = token_batches(degrees.round_size, 256)
    group = Group(model, degrees, dtype=BF16, converter=conversion_of(model))
    found = group.run(batches)
    assert_alike(found, Group(model, degrees).run(batches), 0.25)
    assert found[0] != Group(model, degrees, dtype=BF16).run(batches)[0]
    torch.testing.assert_close(group.run(batches, recomputes=True), found, rtol=0, atol=0)


def losses_of(*words):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 20), nn.Sequential(nn.ReLU(), nn.Linear(20, 20), nn.ReLU(True)), nn.Linear(20, 2))
    x = torch.randn(16, 4)
    config = ew.load_config(None, ["--training.steps=6", "--run.progress=false", *words])
    losses = train(net, TensorDataset(x, x[:, :2] * 2), config, loss=lambda y, t: (y.float() - t).square().sum())
    assert {type(module) for module in net.modules()} == {nn.Sequential, nn.Linear, nn.ReLU}
    return losses


def test_a_script_trains_as_in_bf16_and_no_setting_of_the_passes_changes_a_bit():
    losses, in_bf16 = losses_of("--training.precision=fp8"), losses_of("--training.precision=bf16")
    assert losses != in_bf16
    assert losses == pytest.approx(in_bf16, rel=0.03)
    others = "--training.activation_checkpointing=true", "--parallelism.schedule=1f1b-split"
    assert losses_of("--training.precision=fp8", *others) == losses


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore::DeprecationWarning")  # within the compiler
def test_compiled_layers_train_alike_and_keep_their_bits_when_recomputed():
    words = "--training.precision=fp8", "--training.compile=true"
    losses = losses_of(*words)
    assert losses == pytest.approx(losses_of(words[0]), rel=0.03)
    assert losses_of(*words, "--training.activation_checkpointing=true") == losses


def test_what_has_no_float8_is_refused(monkeypatch):
    with pytest.raises(ConfigError, match=r"no plain nn\.Linear"):
        conversion_of([nn.Conv1d(2, 2, 1), nn.Linear(4, 4)], nn.MSELoss())
    worker = type("Worker", (), {"device": torch.device("cuda", 0)})
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "A100")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (8, 0))
    with pytest.raises(ConfigError, match="A100 has no products in float8"):
        conversion_of(gpt(), worker=worker)
    monkeypatch.setitem(sys.modules, "torchao.float8", None)
    with pytest.raises(ConfigError, match=r"pip install '\.\[fp8\]'"):
        conversion_of(gpt())
