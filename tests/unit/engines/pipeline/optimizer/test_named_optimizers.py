"""Optimizers by name with options of their own, and what a job refuses to measure."""

from functools import partial

import pytest
import torch

from elaswave.config import Config, Optimizer
from elaswave.continual.binary import FieldAdam
from elaswave.continual.classp import CLASSP
from elaswave.continual.ewc import ElasticSGD
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.errors import ConfigError
from elaswave.job import connect_job
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.schema import discover

KINDS = {"adamw": AdamW, "sgd": torch.optim.SGD, "classp": CLASSP, "ewc": ElasticSGD, "fields": FieldAdam}


@pytest.mark.parametrize("name", KINDS)
def test_every_name_makes_an_optimizer_that_can_be_cut(name):
    make = optimizer_maker(Optimizer(name=name, lr=0.01))
    assert isinstance(make([{"params": [torch.nn.Parameter(torch.zeros(2))]}]), KINDS[name])
    assert discover(make).kinds


def test_options_reach_the_optimizer():
    options = {"eps": 0.41, "first_task_steps": 5}
    made = optimizer_maker(Optimizer(name="classp", lr=0.4, options=options))([torch.nn.Parameter(torch.zeros(2))])
    assert made.defaults.items() >= {"lr": 0.4, **options}.items()
    adamw = optimizer_maker(Optimizer(options={"amsgrad": True}))([torch.nn.Parameter(torch.zeros(2))])
    assert adamw.defaults["amsgrad"]
    own = optimizer_maker(Optimizer(name="torch.optim:RMSprop", options={"alpha": 0.5}))
    assert own([torch.nn.Parameter(torch.zeros(2))]).defaults["alpha"] == 0.5


@pytest.mark.parametrize(("name", "known"), [("adamw", "amsgrad"), ("classp", "eps"), ("torch.optim:RMSprop", "eps")])
def test_options_that_are_not_known_are_refused(name, known):
    with pytest.raises(ConfigError, match=rf"known here: .*{known}") as caught:
        optimizer_maker(Optimizer(name=name, options={"espilon": 1.0}))
    assert caught.value.key == "optimizer.options.espilon"


def test_options_out_of_range_are_refused_with_the_reason():
    with pytest.raises(ConfigError, match=r"CLASSP.*power = -1"):
        discover(optimizer_maker(Optimizer(name="classp", options={"power": -1.0})))


def test_measuring_needs_single_samples():
    config = Config.model_validate(
        {
            "model": {"layers": 1, "width": 8, "heads": 1, "sequence_length": 8},
            "training": {"steps": 9, "train_batch_size": 4, "micro_batch_size": 2},
        }
    )
    make = partial(ElasticSGD, per_sample=True, task_ends=(4,))
    with connect_job(config) as job:
        model = job.pipeline([torch.nn.Linear(8, 3)], Rows(), loss=torch.nn.functional.mse_loss)
        with pytest.raises(ConfigError, match="squared gradients per sample need 1"):
            job.shard(make, model)


class Rows:
    """Eight numbers and three."""

    def __len__(self) -> int:
        return 16

    def sample(self, index: int) -> torch.Tensor:
        return torch.full((11,), float(index))

    def inputs_and_targets(self, rows: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return rows[:, :8], rows[:, 8:]

    def identity(self) -> str:
        return "rows"
