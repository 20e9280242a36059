"""A job gives every parameter group its own options in every step, as the same optimizer does in a plain loop."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from support.optimizing import run_attempts
from torch import nn
from torch.nn import functional
from torch.optim.lr_scheduler import (
    ConstantLR,
    CosineAnnealingLR,
    CyclicLR,
    LambdaLR,
    LRScheduler,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
    StepLR,
)
from torch.utils.data import TensorDataset

from elaswave.config import Config, Precision
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.engines.pipeline.optimizer.schedules import rate_at
from elaswave.errors import ConfigError
from elaswave.job import connect_job
from elaswave.state.zero.adamw import AdamW

STEPS, BATCH = 8, 16
X = torch.randn(BATCH, 4, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(X, X.sum(1, keepdim=True) + 5)

Net = nn.Sequential
Optimizer = torch.optim.Optimizer


def net() -> Net:
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def loss(output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return functional.mse_loss(output, targets, reduction="sum")


def config(steps: int = STEPS, **optimizer: object) -> Config:
    training = {"steps": steps, "train_batch_size": BATCH, "micro_batch_size": 4, "clip_norm": 0.0}
    return Config.model_validate({"training": training, "optimizer": optimizer})


def in_a_job(own: Net, make: Any, settings: Config | None = None, **more: Any) -> list[torch.Tensor]:
    """Weights that a job ends with."""
    with connect_job(settings or config()) as job:
        model = job.pipeline(own, DATA, loss=loss)
        optimizer = job.shard(make, model, **more)
        run_attempts(job, model, optimizer)
    return [parameter.detach() for parameter in own.parameters()]


def by_hand(own: Net, optimizer: Optimizer, schedule: Callable[[Optimizer], Any] | None = None) -> list[torch.Tensor]:
    """Weights after as many steps on the whole batch in a loop of torch."""
    scheduler = schedule(optimizer) if schedule else None
    for _ in range(STEPS):
        optimizer.zero_grad()
        (loss(own(X), DATA.tensors[1]) / BATCH).backward()
        optimizer.step()
        if scheduler:
            scheduler.step()
    return [parameter.detach() for parameter in own.parameters()]


def check(found: list[torch.Tensor], wanted: list[torch.Tensor]) -> None:
    for one, other in zip(found, wanted, strict=True):
        torch.testing.assert_close(one, other, rtol=2e-4, atol=2e-5)


def head_and_body(own: Net, **options: Any) -> Optimizer:
    """The first bias is in no group, and the body keeps the rate of the optimizer."""
    groups = [{"params": own[2].parameters(), "lr": 0.05}, {"params": [own[0].weight], "weight_decay": 0.3}]
    return torch.optim.SGD(groups, lr=0.01, momentum=0.9, **options)


SCHEDULES: dict[str, Callable[[Optimizer], LRScheduler]] = {
    "one cycle with momentum": lambda own: OneCycleLR(own, max_lr=[0.05, 0.02], total_steps=STEPS),
    "a function per group": lambda own: LambdaLR(own, [lambda step: 1 / (step + 1), lambda step: step % 3]),
    "cycles": lambda own: CyclicLR(own, base_lr=0.001, max_lr=0.05, step_size_up=3),
    "warm-up, then steps": lambda own: SequentialLR(
        own, [LambdaLR(own, lambda step: (step + 1) / 3), StepLR(own, 2, 0.1)], milestones=[3]
    ),
    "cosine": lambda own: CosineAnnealingLR(own, STEPS),
}


@pytest.mark.parametrize("schedule", [None, *SCHEDULES.values()], ids=["none", *SCHEDULES])
def test_an_optimizer_of_the_script_keeps_its_groups_and_rates(schedule: Callable[[Optimizer], LRScheduler] | None):
    reference, own = net(), net()
    wanted = by_hand(reference, head_and_body(reference), schedule)
    optimizer = head_and_body(own)
    scheduler = schedule(optimizer) if schedule else None
    found = in_a_job(own, optimizer, schedule=scheduler)
    check(found, wanted)
    assert torch.equal(found[1], net()[0].bias)
    if schedule:
        check(in_a_job(again := net(), head_and_body(again), schedule=schedule), wanted)


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_a_shard_that_is_stepped_in_one_pass_has_the_groups_too(precision: str):
    def make(own: Net) -> Optimizer:
        groups = [{"params": own[2].parameters(), "lr": 0.05}, {"params": [own[0].weight], "weight_decay": 0.3}]
        return AdamW(groups, lr=0.01)

    settings = config()
    training = settings.training.model_copy(update={"precision": Precision(precision)})
    schedule, reference, own = SCHEDULES["one cycle with momentum"], net(), net()
    wanted = by_hand(reference, make(reference), schedule)
    found = in_a_job(own, make(own), settings.model_copy(update={"training": training}), schedule=schedule)
    assert torch.equal(found[1], net()[0].bias)
    if precision == "fp32":
        check(found, wanted)
    else:
        for one, other in zip(found, wanted, strict=True):
            torch.testing.assert_close(one, other, rtol=0.1, atol=0.05)


def test_groups_are_chosen_by_name_and_shape():
    def choose(name: str, shape: tuple[int, ...]) -> dict[str, float] | None:
        if name == "0.bias":
            return None
        return {"lr": 0.05} if name.startswith("2") else {"weight_decay": 0.3}

    reference = net()
    wanted = by_hand(reference, head_and_body(reference))
    check(in_a_job(net(), lambda groups: torch.optim.SGD(groups, lr=0.01, momentum=0.9), groups=choose), wanted)


def test_a_script_may_change_the_default_groups():
    def make(groups: list[dict[str, Any]]) -> Optimizer:
        groups[1]["lr"] = 0.0
        return torch.optim.AdamW(groups, lr=0.05, weight_decay=0.2)

    reference = net()
    matrices, vectors = ([p for p in reference.parameters() if (p.dim() > 1) is flag] for flag in (True, False))
    groups = [{"params": matrices}, {"params": vectors, "lr": 0.0, "weight_decay": 0.0}]
    wanted = by_hand(reference, torch.optim.AdamW(groups, lr=0.05, weight_decay=0.2))
    check(in_a_job(net(), make), wanted)
    schedule = {"schedule": lambda own: ConstantLR(own, factor=1.0)}
    check(in_a_job(net(), make, **schedule), wanted)


def rates(settings: Config, lr: float = 0.1, **more: Any) -> Iterator[float]:
    with connect_job(settings) as job:
        model = job.pipeline(net(), DATA, loss=loss)
        optimizer = job.shard(lambda groups: torch.optim.SGD(groups, lr=lr), model, **more)
        return iter([optimizer.rates(step)[0] for step in range(1, settings.training.steps + 1)])


def test_a_config_shapes_the_rates_of_a_script_only_by_what_it_sets():
    assert list(rates(config(4))) == [0.1] * 4
    assert list(rates(config(4, lr=0.5))) == [0.1] * 4
    assert list(rates(config(4, warmup_steps=2))) == [0.05, 0.1, 0.1, 0.1]
    assert list(rates(config(4, schedule="cosine")))[-1] == pytest.approx(0.01)
    assert list(rates(config(4, lr=0.5, min_lr=0.02)))[-1] == pytest.approx(0.02)
    own = {"schedule": lambda own: StepLR(own, 2, 0.1)}
    assert list(rates(config(4, warmup_steps=2), **own)) == pytest.approx([0.1, 0.1, 0.01, 0.01])
    named = config(4, scheduler="torch.optim.lr_scheduler:StepLR", scheduler_options={"step_size": 2, "gamma": 0.1})
    assert list(rates(named)) == pytest.approx([0.1, 0.1, 0.01, 0.01])
    whole = config(9, lr=0.5, warmup_steps=2, schedule="cosine")
    assert list(rates(whole, lr=0.5)) == [
        rate_at(step, 9, whole.optimizer, peak=whole.optimizer.lr, end=whole.optimizer.min_lr) for step in range(1, 10)
    ]


class Powered(torch.optim.Optimizer):
    """A class of one's own with an attribute that its groups do not have, and one that it counts with."""

    def __init__(self, params: Any, exponent: float, *, lr: float = 0.1, counts: bool = False) -> None:
        super().__init__(params, {"lr": lr})
        self.power, self.counts, self.steps = exponent, counts, 0

    @torch.no_grad()
    def step(self, closure: object = None) -> None:  # type: ignore[override]
        self.steps += self.counts
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p -= group["lr"] * p.grad.sign() * p.grad.abs() ** self.power / (1 + self.steps)


def test_an_optimizer_of_ones_own_keeps_its_attributes():
    reference, own = net(), net()
    wanted = by_hand(reference, Powered(reference.parameters(), 0.5, lr=0.02))
    check(in_a_job(own, Powered(own.parameters(), 0.5, lr=0.02)), wanted)


REFUSED: dict[str, tuple[Callable[[Net], Any], dict[str, Any], str]] = {
    "of another model": (lambda own: torch.optim.SGD(net().parameters()), {}, r"shape \(8, 4\) that the model lacks"),
    "with groups twice": (
        lambda own: torch.optim.SGD(own.parameters()),
        {"groups": lambda name, shape: {}},
        "has groups",
    ),
    "with a scheduler of another": (
        lambda own: torch.optim.SGD(own.parameters()),
        {"schedule": StepLR(torch.optim.SGD(net().parameters()), 2)},
        "another optimizer",
    ),
    "that counts outside of its state": (
        lambda own: Powered(own.parameters(), 0.5, counts=True),
        {},
        "neither in its state nor in its parameter groups",
    ),
    "that waits for a metric": (lambda own: torch.optim.SGD, {"schedule": ReduceLROnPlateau}, "waits for a metric"),
    "with a schedule that ends early": (
        lambda own: torch.optim.SGD,
        {"schedule": lambda own: OneCycleLR(own, 0.1, total_steps=STEPS - 3)},
        r"ends after 5 steps; make it for training\.steps = 8",
    ),
    "that nothing is trained by": (lambda own: torch.optim.SGD, {"groups": lambda name, shape: None}, "no parameter"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_what_cannot_be_kept_is_refused_before_training(case: str):
    make, more, text = REFUSED[case]
    own = net()
    with connect_job(config()) as job:
        model = job.pipeline(own, DATA, loss=loss)
        with pytest.raises(ConfigError, match=text):
            job.shard(make(own), model, **more)


def test_an_optimizer_may_have_the_parameters_of_layers_that_the_job_makes():
    layers = [LayerSpec(lambda: nn.Linear(4, 1), name="only")]
    with connect_job(config()) as job:
        model = job.pipeline(layers, DATA, loss=loss)
        weight, bias = model.parameters()
        own = torch.optim.SGD([{"params": [weight]}, {"params": [bias], "lr": 0.0}], lr=0.1)
        optimizer = job.shard(own, model)
        before = [one.detach().clone() for one in (weight, bias)]
        run_attempts(job, model, optimizer)
        found = model.state_dict()
    same = [torch.equal(one, found[name]) for one, name in zip(before, ("only.weight", "only.bias"), strict=True)]
    assert same == [False, True]


@pytest.mark.parametrize("is_made", [True, False])
def test_a_fused_optimizer_runs_unfused_and_says_so(is_made: bool, capsys: pytest.CaptureFixture[str]):
    def trained(**options: Any) -> list[torch.Tensor]:
        model = net()
        if not is_made:
            return in_a_job(model, lambda groups: torch.optim.AdamW(groups, **options))
        optimizer = torch.optim.AdamW(model.parameters(), **options)
        return in_a_job(model, optimizer, schedule=StepLR(optimizer, 2))

    torch.testing.assert_close(trained(fused=True), trained(), rtol=0, atol=0)
    assert capsys.readouterr().err.count("runs with fused=False") == 1
