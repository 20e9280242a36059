"""However a model lists its layers, a job of one process trains it to the same weights."""

from functools import partial

import pytest
import torch
from support.optimizing import run_attempts
from support.scripts.unseeded import Points
from torch import nn
from torch.nn import functional

from elaswave.config import Config
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.errors import ConfigError
from elaswave.job import connect_job
from elaswave.state.zero.adamw import AdamW

CONFIG = Config.model_validate(
    {"training": {"steps": 4, "train_batch_size": 8, "micro_batch_size": 2}, "optimizer": {"warmup_steps": 0}}
)


class Listed:
    """An object of one's own."""

    def __init__(self, layers: list[nn.Module]) -> None:
        self._layers = layers

    def layers(self) -> list[nn.Module]:
        return self._layers

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return loss(output, targets)


def loss(output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(output, targets, reduction="sum")


def modules() -> list[nn.Module]:
    torch.manual_seed(5)
    return [nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4)]


def train(model: object, kind: type[torch.optim.Optimizer] = torch.optim.AdamW, **options: object) -> float:
    with connect_job(CONFIG) as job:
        trainee = job.pipeline(model, Points(8), **options)  # type: ignore[arg-type]
        optimizer = job.shard(partial(kind, lr=1e-2), trainee)
        run_attempts(job, trainee, optimizer)
        return job.loss


def test_a_sequence_a_list_and_an_object_are_the_same() -> None:
    one = train(nn.Sequential(*modules()), loss=loss)
    assert one == train(modules(), loss=loss) == train(Listed(modules()))


@pytest.mark.parametrize("default", [torch.float64, torch.bfloat16])
@pytest.mark.parametrize("kind", [torch.optim.AdamW, AdamW])
def test_the_default_dtype_of_the_script_changes_no_bit(default: torch.dtype, kind: type[AdamW]) -> None:
    expected, model = train(modules(), kind, loss=loss), modules()
    torch.set_default_dtype(default)
    try:
        assert train(model, kind, loss=loss) == expected
    finally:
        torch.set_default_dtype(torch.float32)


def test_layers_may_be_made_where_they_are_needed() -> None:
    specs = [LayerSpec(partial(nn.Linear, 8, 16)), LayerSpec(nn.Tanh), LayerSpec(partial(nn.Linear, 16, 4))]
    assert train(specs, loss=loss) == train(specs, loss=loss)


def test_other_micro_batches_than_those_on_offer_are_refused() -> None:
    with connect_job(CONFIG) as job:
        trainee = job.pipeline(modules(), Points(8), loss=loss)
        job.shard(partial(torch.optim.AdamW, lr=1e-2), trainee)
        attempt = next(job.attempts())
        with pytest.raises(ValueError, match="the attempt has"), attempt:
            trainee.forward_backward([0])


def test_a_list_without_a_loss_is_refused() -> None:
    with connect_job(CONFIG) as job, pytest.raises(ConfigError, match="loss"):
        job.pipeline(modules(), Points(8))
