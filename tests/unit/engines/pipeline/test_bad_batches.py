"""A skipped step has its number and its samples, and changes nothing."""

import copy
import re
from functools import partial
from pathlib import Path

import pytest
import torch
from support.events import Memory
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, TensorDataset

from elaswave.config import from_mapping
from elaswave.continual.ewc import ElasticSGD
from elaswave.core.joining import join
from elaswave.errors import ConfigError, NumericsError
from elaswave.handles import PipelineJob
from elaswave.job import connect_job
from elaswave.run.events import Kind, Recorder

BATCH, STEPS = 4, 6
ADAM = partial(torch.optim.Adam, lr=0.1)


class Data:
    """In the `bad_steps`, one sample has the value `bad`; without one, it can't be read."""

    in_order = repeatable = True

    def __init__(self, bad_steps=(), bad: float | None = torch.nan) -> None:
        self._bad_samples = {step * BATCH - 1 for step in bad_steps}
        self._bad = bad

    def __len__(self) -> int:
        return BATCH * STEPS

    def identity(self) -> str:
        return "numbers"

    def sample(self, index: int) -> torch.Tensor:
        return torch.full((3,), self._bad if index in self._bad_samples else 1 + index / 10)

    def inputs_and_targets(self, rows: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return rows[:, :2], rows[:, 2:]


class Root(nn.Linear):
    """An input of zero gives a finite loss, and a gradient that isn't."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x).abs().mul(x[:, :1] != 0).sqrt()


@pytest.fixture
def net() -> nn.Module:
    torch.manual_seed(0)
    return Root(2, 1)


def train(net: nn.Module, data: Data, checkpoint=None, make=ADAM, **training):
    """Return the commits of a job, the losses that its script has seen, and the trained module."""
    net = copy.deepcopy(net)
    training = {"steps": STEPS, "train_batch_size": BATCH, "micro_batch_size": 1} | training
    config = from_mapping({"training": training, "checkpoint": checkpoint or {"every_steps": 0}})
    losses = []
    with PipelineJob(join(config, recorder=Recorder((memory := Memory(),)))) as job:
        model = job.pipeline([net], data, loss=mse_loss)
        optimizer = job.shard(make, model, schedule=partial(ExponentialLR, gamma=0.5))
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                losses.append(attempt.loss)
    return {event["step"]: event for event in memory.events if event["kind"] == Kind.STEP_COMMITTED}, losses, net


def column(commits: dict, name: str) -> list:
    return [commit.get(name) for commit in commits.values()]


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("numerics", ["exact", "compact", "fast"])
@pytest.mark.parametrize("bad", [torch.nan, 0.0], ids=["loss", "gradient"])
def test_it_trains_what_torch_trains_without_those_updates(net: nn.Module, numerics: str, bad: float):
    bad_steps = 1, 3, 4
    data = Data(bad_steps, bad)
    commits, losses, trained = train(net, data, numerics=numerics, max_consecutive_nans=2)
    assert column(commits, "skipped") == ["not finite", None, "not finite", "not finite", None, None]
    assert commits[2]["digest"] == commits[3]["digest"] == commits[4]["digest"]
    assert [step for step, loss in enumerate(losses, 1) if loss != loss] == [*bad_steps]

    optimizer = ADAM(net.parameters())
    scheduler = ExponentialLR(optimizer, gamma=0.5)
    for step in range(1, STEPS + 1):
        x, y = data.inputs_and_targets(torch.stack([*map(data.sample, range((step - 1) * BATCH, step * BATCH))]))
        if step not in bad_steps:
            optimizer.zero_grad()
            mse_loss(net(x), y).backward()
            optimizer.step()
        scheduler.step()
    torch.testing.assert_close(trained.state_dict(), net.state_dict(), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("numerics", ["exact", "compact"])
def test_a_named_step_reads_nothing_and_has_the_bits_of_one_that_is_not_finite(net: nn.Module, numerics: str):
    named, *_ = train(net, Data([3, 4, 6], None), numerics=numerics, iterations_to_skip=[3, 4, 6])
    not_finite, *_ = train(net, Data([3, 4, 6]), numerics=numerics, max_consecutive_nans=2)
    assert column(named, "skipped") == [None, None, "named", "named", None, "named"]
    assert column(named, "digest") == column(not_finite, "digest")


def test_the_job_saves_and_stops_at_the_limit_and_a_resume_counts_on(net: nn.Module, tmp_path: Path):
    data = Data([2, 3, 4])
    saving = {"every_steps": 100, "folder": str(tmp_path)}
    for limit, resume in enumerate(["", "step-00000001", "step-00000002"]):
        step = 2 + limit
        both_ways = rf"step {step}: .*iterations_to_skip={step} passes .*max_consecutive_nans={limit + 1} skips"
        with pytest.raises(NumericsError, match=both_ways) as stopped:
            train(net, data, saving | {"resume": resume and str(tmp_path / resume)}, max_consecutive_nans=limit)
        assert re.search(rf"resume=\S+step-0+{step - 1} --training.iterations_to_skip={step}", str(stopped.value))
    resumed, *_ = train(net, data, saving | {"resume": str(tmp_path)}, iterations_to_skip=[4])
    assert resumed[STEPS]["digest"] == train(net, data, max_consecutive_nans=3)[0][STEPS]["digest"]


def test_a_nan_that_does_not_come_again_is_no_bad_batch(net: nn.Module, monkeypatch: pytest.MonkeyPatch):
    healthy, *_ = train(net, Data())
    faults = [torch.nan]
    forward = Root.forward

    def forward_with_fault(layer: Root, x: torch.Tensor) -> torch.Tensor:
        return forward(layer, x) * (faults.pop() if faults and x[0, 0] == 2 else 1)

    monkeypatch.setattr(Root, "forward", forward_with_fault)
    commits, *_ = train(net, Data(), max_consecutive_nans=1)
    assert not faults
    assert column(commits, "digest") == column(healthy, "digest")


def test_an_optimizer_that_counts_the_steps_of_tasks_is_refused(net: nn.Module):
    with pytest.raises(ConfigError, match=r"max_consecutive_nans = 1: .*counts the steps"):
        train(
            net,
            Data(),
            make=partial(ElasticSGD, lr=0.1, strength=1, task_ends=[2], per_sample=True),
            max_consecutive_nans=1,
        )


def test_an_own_loop_is_told_to_skip_steps_itself(net: nn.Module):
    with connect_job(from_mapping({"training": {"iterations_to_skip": [2]}})) as job:
        job.keep(net, ADAM(net.parameters()))
        with pytest.raises(ConfigError, match=r"iterations_to_skip = \[2\]: .*optimizer.step"):
            next(iter(job.steps(DataLoader(TensorDataset(torch.ones(4, 2))))))
