"""Layers with hooks, and with weights that are made from others, learn what they learn in a loop of plain torch."""

from collections.abc import Callable, Sequence

import pytest
import torch
from support.optimizing import run_attempts
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import parametrizations, prune
from torch.utils.data import TensorDataset

from elaswave import LayerSpec
from elaswave.config import Config
from elaswave.errors import ConfigError
from elaswave.job import connect_job

STEPS, RATE = 4, 0.1
X = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
TOKENS = torch.randint(0, 9, (32, 4), generator=torch.Generator().manual_seed(2))
Y = X.sum(1, keepdim=True)
CONFIG = Config.model_validate(
    {"training": {"steps": STEPS, "train_batch_size": 32, "micro_batch_size": 8, "clip_norm": 0.0}}
)


class Mean(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x.mean(1)


class Own(nn.Embedding):
    """Looks up each row twice."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) + super().forward(x.flip(0)).flip(0)


class Tied(nn.Module):
    """A table whose rows are multiplied with what was looked up in it."""

    def __init__(self, rows: int, width: int) -> None:
        super().__init__()
        self.table, self.scores = nn.Embedding(rows, width, max_norm=1.5), nn.Linear(width, rows, bias=False)
        self.scores.weight = self.table.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.scores(self.table(x)) @ self.table.weight


def masked(layer: nn.Module, name: str = "weight") -> nn.Module:
    """The first half of a parameter stays as it is."""
    parameter = layer.get_parameter(name)
    mask = torch.ones_like(parameter)
    mask[: len(mask) // 2] = 0
    parameter.register_hook(lambda gradient: gradient * mask)
    return layer


def hooked(layer: nn.Module) -> nn.Module:
    layer.register_forward_hook(lambda module, inputs, output: output * 2)
    layer.register_full_backward_hook(lambda module, inputs, outputs: tuple(gradient * 0.1 for gradient in inputs))
    return layer


def shared() -> list[nn.Module]:
    """Two layers with one weight, of which a hook keeps some rows."""
    first, second = nn.Linear(4, 4), nn.Linear(4, 4)
    masked(first)
    second.weight = first.weight
    return [first, nn.Tanh(), second]


def frozen(layer: nn.Module, *names: str) -> nn.Module:
    for name in names:
        layer.get_parameter(name).requires_grad_(False)
    return layer


def old_weight_norm() -> nn.Module:
    with pytest.warns(FutureWarning):
        return nn.utils.weight_norm(nn.Linear(4, 4))


LAYERS: dict[str, Callable[[], nn.Module]] = {
    "normalised": lambda: parametrizations.weight_norm(nn.Linear(4, 4)),
    "normalised by a hook": old_weight_norm,
    "pruned": lambda: prune.l1_unstructured(nn.Linear(4, 4), "weight", 0.5),
    "pruned bias": lambda: prune.l1_unstructured(nn.Linear(4, 4), "bias", 0.5),
    "masked": lambda: masked(nn.Linear(4, 4)),
    "masked bias": lambda: masked(nn.Linear(4, 4), "bias"),
    "frozen": lambda: frozen(nn.Linear(4, 4), "weight", "bias"),
    "frozen weight": lambda: frozen(nn.Linear(4, 4), "weight"),
    "hooks of the module": lambda: hooked(nn.Linear(4, 4)),
}
TABLES: dict[str, Callable[[], nn.Module]] = {
    "masked": lambda: masked(nn.Embedding(9, 4)),
    "sparse": lambda: nn.Embedding(9, 4, sparse=True),
    "limited": lambda: nn.Embedding(9, 4, max_norm=1.5),
    "limited and frozen": lambda: frozen(nn.Embedding(9, 4, max_norm=1.5), "weight"),
    "limited and sparse": lambda: nn.Embedding(9, 4, max_norm=2.0, norm_type=1.0, sparse=True),
    "limited by its own forward": lambda: Own(9, 4, max_norm=1.5),
    "limited and multiplied with": lambda: Tied(9, 4),
}


def by_hand(layers: Sequence[nn.Module], x: torch.Tensor) -> list[torch.Tensor]:
    """Parameters after the same steps in plain torch."""
    net = nn.Sequential(*layers)
    optimizer = torch.optim.SGD(net.parameters(), lr=RATE)
    for _ in range(STEPS):
        optimizer.zero_grad()
        mse_loss(net(x), Y).backward()
        optimizer.step()
    return [parameter.detach() for parameter in net.parameters()]


def trained(layers: Sequence[nn.Module | LayerSpec], x: torch.Tensor) -> tuple[list[nn.Module], list[torch.Tensor]]:
    """Layers as the job built them before it began, and its parameters after the last step."""
    with connect_job(CONFIG) as job:
        model = job.pipeline(layers, TensorDataset(x, Y), loss=lambda output, y: mse_loss(output, y, reduction="sum"))
        first = [model.parts.layers.build(number) for number in range(len(layers))]
        constant = lambda optimizer: torch.optim.lr_scheduler.ConstantLR(optimizer, factor=1.0)  # noqa: E731
        optimizer = job.shard(lambda groups: torch.optim.SGD(groups, lr=RATE), model, schedule=constant)
        run_attempts(job, model, optimizer)
        table = model.parts.layers.parameter_table
        order = dict.fromkeys(index for number in range(table.num_layers) for _, index in table.of_layer(number))
        return first, [model.parts.weights.parameter(index).clone() for index in order]


def check(layers: Sequence[nn.Module | LayerSpec], x: torch.Tensor, again: Sequence[nn.Module]) -> None:
    first, found = trained(layers, x)
    wanted = by_hand(again or first, x)
    assert len(found) == len(wanted)
    for one, other in zip(found, wanted, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-5)


def seeded(make: Callable[[], list[nn.Module]]) -> list[nn.Module]:
    torch.manual_seed(3)
    return make()


@pytest.mark.parametrize("spec", [False, True], ids=["listed", "spec"])
@pytest.mark.parametrize("make", LAYERS.values(), ids=LAYERS.keys())
def test_linear_layers(make: Callable[[], nn.Module], spec: bool) -> None:
    def layers() -> list[nn.Module]:
        return [nn.Linear(4, 4), make(), nn.Tanh(), nn.Linear(4, 1)]

    if spec:
        check([nn.Linear(4, 4), LayerSpec(make), nn.Tanh(), nn.Linear(4, 1)], X, ())
    else:
        check(seeded(layers), X, seeded(layers))


@pytest.mark.parametrize("spec", [False, True], ids=["listed", "spec"])
@pytest.mark.parametrize("make", TABLES.values(), ids=TABLES.keys())
def test_embeddings(make: Callable[[], nn.Module], spec: bool) -> None:
    def layers() -> list[nn.Module]:
        return [make(), Mean(), nn.Linear(4, 1)]

    if spec:
        check([LayerSpec(make), Mean(), nn.Linear(4, 1)], TOKENS, ())
    else:
        check(seeded(layers), TOKENS, seeded(layers))


def test_a_hook_on_a_weight_that_layers_share() -> None:
    check(seeded(lambda: [*shared(), nn.Linear(4, 1)]), X, seeded(lambda: [*shared(), nn.Linear(4, 1)]))


def test_a_hook_that_clamps_a_weight_that_layers_share_is_refused() -> None:
    layers = [*shared(), nn.Linear(4, 1)]
    layers[0].weight.register_hook(lambda gradient: gradient.clamp(-1, 1))
    with pytest.raises(ConfigError, match=r"0\.weight has a hook that needs its whole gradient"):
        trained(layers, X)


def test_a_layer_that_renormalises_its_own_parameter_is_refused() -> None:
    class Table(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.rows = nn.Parameter(torch.ones(9, 4))

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return nn.functional.embedding(x, self.rows, max_norm=1.0)

    with pytest.raises(ConfigError, match=r"changes its parameter rows in forward; .* use nn\.Embedding"):
        trained([Table(), Mean(), nn.Linear(4, 1)], TOKENS)


def test_hooks_reach_the_objects_that_they_belong_to() -> None:
    class Recorder:
        def __init__(self) -> None:
            self.calls = 0

        def note(self, module: nn.Module, inputs: object, output: object) -> None:
            self.calls += 1

    recorder, layer = Recorder(), nn.Linear(4, 4)
    layer.register_forward_hook(recorder.note)
    trained([layer, nn.Linear(4, 1)], X)
    assert recorder.calls == STEPS * 4 + 2  # with the trial passes
