"""Models that begin with weights from a file: what they compute, what they train, and what is refused."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from elaswave.config import Model
from elaswave.engines.layers.models.build import build_model
from elaswave.engines.layers.models.transformer import MASK
from elaswave.engines.layers.pipeline.layers import Layers
from elaswave.errors import ConfigError

SIZES = {"layers": 1, "width": 16, "heads": 2, "sequence_length": 16, "dropout": 0.0}
STRENGTH = 3.0


def weights_of(layers: Layers) -> dict[str, torch.Tensor]:
    found = {}
    for number in range(layers.num_layers):
        own = dict(layers.build(number).named_parameters())
        for name, index in layers.table.of_layer(number):
            found.setdefault(layers.table.parameters[index].name, own[name].detach().clone())
    return found


@pytest.fixture(params=["gpt", "encoder", "mixer", "perceptron"])
def trained(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Layers, str, str]:
    """A model, its name, and the file with its weights, of which each is as important as it is large."""
    layers = Layers(build_model(Model(name=request.param, **SIZES), 1), seed=1)
    weights = weights_of(layers)
    save_file(weights | {f"{name}.importance": w.abs() for name, w in weights.items()}, tmp_path / "base")
    return layers, request.param, str(tmp_path / "base")


def images() -> torch.Tensor:
    x = torch.randint(1, 256, (3, 16), generator=torch.Generator().manual_seed(0))
    x[:, :2] = MASK
    return x


def test_all_weights_come_from_the_file(trained: tuple[Layers, str, str]) -> None:
    layers, name, base = trained
    again = weights_of(Layers(build_model(Model(name=name, base=base, **SIZES), 1), seed=2))
    for key, weight in weights_of(layers).items():
        assert torch.equal(again[key], weight), key


def test_adapters_begin_with_the_models_output_and_are_all_that_is_trained(trained: tuple[Layers, str, str]) -> None:
    layers, name, base = trained
    config = Model(name=name, base=base, adapter_rank=2, adapter_hold=STRENGTH, **SIZES)
    adapted = Layers(build_model(config, 1), seed=2)
    x, plain = images(), images()
    for number in range(layers.num_layers):
        plain = layers.build(number)(plain)
        x = adapted.build_uninitialised(number)(x) if number == 0 else adapted.build(number)(x)
    torch.testing.assert_close(x[0], plain)
    assert x[-1].tolist() == [0.0]
    assert {p.name.rpartition(".")[2] for p in adapted.table.parameters} == {"down", "up"}


def test_the_penalty_counts_once_in_the_mean_over_targets(tmp_path: Path) -> None:
    name, sizes = "perceptron", {**SIZES, "layers": 2}
    weights = weights_of(Layers(build_model(Model(name=name, **sizes), 1), seed=1))
    save_file(weights | {f"{key}.importance": w.abs() for key, w in weights.items()}, tmp_path / "base")
    config = Model(name=name, base=str(tmp_path / "base"), adapter_rank=2, adapter_hold=STRENGTH, **sizes)
    model = build_model(config, 1)
    layers, x, expected = Layers(model, seed=2), images(), 0.0
    for number in range(layers.num_layers):
        layer = layers.build(number)
        for key, part in layer.named_modules():
            if hasattr(part, "up"):
                torch.nn.init.normal_(part.up)
                weight = f"{layers.names[number]}.{key}.weight".replace(".layer", "")
                expected += STRENGTH * float((weights[weight].abs() * part.change().detach().square()).sum())
        x = layer(x)
    targets = torch.tensor([[1], [2], [3]])
    plain = torch.nn.functional.cross_entropy(x[0], targets[:, 0], reduction="sum")
    assert expected > 0
    assert float((model.loss_sum(x, targets) - plain).detach()) / 3 == pytest.approx(expected, rel=1e-4)


def test_what_cannot_be_a_base_is_refused(trained: tuple[Layers, str, str], tmp_path: Path) -> None:
    layers, name, base = trained
    with pytest.raises(ConfigError, match="cannot be read"):
        build_model(Model(name=name, base=str(tmp_path / "nothing"), **SIZES), 1)
    with pytest.raises(ConfigError, match="the model's"):
        Layers(build_model(Model(name=name, base=base, **{**SIZES, "width": 32}), 1), seed=1).build(0)
    save_file(weights_of(layers), tmp_path / "plain")
    held = Model(name=name, base=str(tmp_path / "plain"), adapter_rank=2, adapter_hold=1.0, **SIZES)
    with pytest.raises(ConfigError, match="--state importance"):
        Layers(build_model(held, 1), seed=1)
