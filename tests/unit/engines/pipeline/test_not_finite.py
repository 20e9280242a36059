"""A loss or gradient that is not finite ends the job with what was so first, and of which samples."""

from functools import partial

import pytest
import torch
from support.optimizing import run_attempts
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

from elaswave.config import Config
from elaswave.errors import NumericsError
from elaswave.job import connect_job

SAMPLES, BAD = 16, 11


class Scaled(nn.Linear):
    """Goes through zero for the bad sample, where a root has no derivative."""

    def forward(self, x):
        return super().forward(x).abs().mul(x[:, :1] != 0).sqrt()


def train(x, y, layer, loss, numerics="exact"):
    training = {"steps": 2, "train_batch_size": SAMPLES, "micro_batch_size": 4, "numerics": numerics}
    with connect_job(Config.model_validate({"training": training, "optimizer": {"warmup_steps": 0}})) as job:
        model = job.pipeline([layer], TensorDataset(x, y), loss=loss)
        optimizer = job.shard(partial(torch.optim.SGD, lr=0.1), model)
        run_attempts(job, model, optimizer)


def spoiled(value):
    x = torch.ones(SAMPLES, 2)
    x[BAD] = value
    return x


FINE = torch.ones(SAMPLES, 1)


@pytest.mark.parametrize("numerics", ["exact", "fast"])
@pytest.mark.parametrize(
    ("x", "y", "layer", "loss", "why"),
    [
        (spoiled(torch.nan), FINE, nn.Linear, mse_loss, f"loss of nan: inputs of sample {BAD} are nan; correct"),
        (spoiled(1), spoiled(torch.inf)[:, :1], nn.Linear, mse_loss, f"loss of inf: targets of sample {BAD} are inf"),
        (spoiled(3e38), FINE, nn.Linear, mse_loss, rf"gives infinite values for sample {BAD}; lower"),
        (spoiled(1), FINE, nn.Linear, lambda x, y: (x - x).sum() / 0, "check the loss function"),
    ],
)
def test_a_loss_that_is_not_finite_names_its_cause(x, y, layer, loss, why, numerics):
    torch.manual_seed(0)
    net = layer(2, 1)
    nn.init.constant_(net.weight, 2.0)
    with pytest.raises(NumericsError, match=rf"micro-batch \d has a {why}" if "loss of" in why else why):
        train(x, y, net, loss, numerics)


@pytest.mark.parametrize(
    ("numerics", "why"),
    [
        ("exact", rf"micro-batch \d has a gradient of nan; check the model.*samples .*{BAD}"),
        ("fast", "'exact' the error names"),
    ],
)
def test_a_gradient_that_is_not_finite_is_named_where_the_loss_is(numerics, why):
    with pytest.raises(NumericsError, match=why):
        train(spoiled(0), FINE, Scaled(2, 1), mse_loss, numerics)
