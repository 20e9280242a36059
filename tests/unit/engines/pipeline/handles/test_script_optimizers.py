"""A script's optimizer gives each step its options, shows the true state, and knows its parameters, as in torch."""

import copy
import io
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim import lr_scheduler as lrs
from torch.optim.swa_utils import SWALR
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.engines.pipeline.optimizer.scheduled_options import ScheduledOptions
from elaswave.errors import ConfigError

pytestmark = pytest.mark.usefixtures("torch_as_before")
X = torch.randn(1, 8, 4, generator=torch.Generator().manual_seed(0))
STEPS = 5
Habit = Callable[[SimpleNamespace], object]


class Script(SimpleNamespace):
    """The objects of a script; `before` and `after` are its code around the optimizer's step."""

    def __init__(self, make: Any = None, schedule: Any = None, *, before: Any = None, after: Any = None) -> None:
        torch.manual_seed(1)
        self.net = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))
        self.optimizer = make(self.net) if make else AdamW(self.net.parameters(), lr=0.1)
        self.scheduler = schedule and schedule(self.optimizer)
        self.before, self.after = before or id, after or id
        self.seen = []

    def in_torch(self, steps: int = STEPS, *, steps_scheduler: bool = False) -> Script:
        self.handle = self.optimizer
        for self.step in range(1, steps + 1):
            self.net.zero_grad()
            nn.functional.mse_loss(self.net(X), 9 * X).backward()
            self.before(self)
            self.optimizer.step()
            self.after(self)
            if steps_scheduler:
                self.scheduler.step()
        return self

    def in_job(self, *settings: str, steps: int = STEPS, make: Any = None, schedule: Any = None) -> Script:
        sizes = [f"--training.steps={steps}", "--training.train_batch_size=1", "--training.micro_batch_size=1"]
        with ew.join(
            ew.load_config(None, [*sizes, "--training.numerics=fast", "--run.progress=false", *settings])
        ) as job:
            model = job.pipeline(self.net, TensorDataset(X, 9 * X), loss=nn.MSELoss())
            schedule = self.scheduler if schedule is True else schedule
            self.handle = job.shard(make or self.optimizer, model, schedule=schedule)
            for attempt in job.attempts():
                with attempt:
                    self.step = attempt.step
                    model.forward_backward(attempt.micro_batches)
                    self.before(self)
                    self.handle.step()
                    self.after(self)
        return self


def check(found: Script, wanted: Script) -> None:
    assert all(map(torch.equal, found.net.parameters(), wanted.net.parameters(), strict=True))
    torch.testing.assert_close(found.seen, wanted.seen, rtol=0, atol=0)


def step_scheduler(script: Script) -> None:
    script.scheduler.step()


def note_rate(script: Script) -> None:
    script.seen.append([*script.scheduler.get_last_lr(), script.handle.param_groups[0]["lr"]])


def one_cycle(optimizer: Any) -> Any:
    return lrs.OneCycleLR(optimizer, 0.1, total_steps=8)


def sequence(optimizer: Any) -> Any:
    return lrs.SequentialLR(optimizer, [lrs.LinearLR(optimizer), lrs.CosineAnnealingLR(optimizer, 9)], [2])


def chain(optimizer: Any) -> Any:
    return lrs.ChainedScheduler([lrs.StepLR(optimizer, 3), lrs.StepLR(optimizer, 4)])


# -- options ---------------------------------------------------------------------------------------------------------

OWN_RATES: dict[str, dict[str, Any]] = {
    "a rate": {"before": lambda script: script.optimizer.param_groups[0].update(lr=0.1 / script.step)},
    "through the handle": {"after": lambda script: script.handle.param_groups[0].update(lr=0.1 / script.step)},
    "betas": {"before": lambda script: script.optimizer.param_groups[0].update(betas=(1 / (1 + script.step), 0.9))},
    "decay": {"after": lambda script: script.optimizer.param_groups[0].update(weight_decay=script.step % 2)},
    "by epoch": {"schedule": chain, "after": lambda script: script.step % 2 or step_scheduler(script)},
    "one cycle": {"schedule": one_cycle, "after": step_scheduler},
    "sequence": {"schedule": sequence, "after": step_scheduler},
    "averaging": {"schedule": lambda own: SWALR(own, 0.01, 3), "after": step_scheduler},
    "plateau": {
        "schedule": lambda own: lrs.ReduceLROnPlateau(own, patience=1),
        "after": lambda script: script.scheduler.step(script.step),
    },
}


@pytest.mark.parametrize("case", OWN_RATES)
def test_each_step_has_the_options_that_the_script_has_set(case: str):
    found = Script(**OWN_RATES[case]).in_job(schedule=case == "plateau" or None)
    check(found, Script(**OWN_RATES[case]).in_torch())


@pytest.mark.parametrize("schedule", [one_cycle, chain])
@pytest.mark.parametrize("after", [None, step_scheduler], ids=["by the job", "by the script"])
def test_a_given_scheduler_is_stepped_once_in_each_step_and_reads_true(schedule: Any, after: Habit | None):
    wanted = Script(None, schedule, before=note_rate).in_torch(steps_scheduler=True)
    found = Script(None, schedule, before=note_rate, after=after).in_job(schedule=True)
    check(found, wanted)
    assert found.scheduler.get_last_lr() == wanted.scheduler.get_last_lr()
    assert [found.handle.lr(step) for step in range(1, STEPS + 1)] == [rate for rate, _ in wanted.seen]


def test_a_given_scheduler_goes_on_from_a_rate_that_the_script_sets():
    def halve(script: Script) -> None:
        script.optimizer.param_groups[0]["lr"] /= 1 + (script.step == 2)

    check(
        Script(None, chain, after=halve).in_job(schedule=True),
        Script(None, chain, after=halve).in_torch(steps_scheduler=True),
    )


def test_the_groups_of_a_function_are_the_scripts_too():
    habit = {"after": lambda script: [group.update(lr=0.1 / script.step) for group in script.handle.param_groups]}
    found = Script(**habit).in_job(make=lambda groups: SGD(groups, lr=0.1, momentum=0.5))
    wanted = Script(lambda net: SGD(net.parameters(), lr=0.1, momentum=0.5), **habit).in_torch()
    check(found, wanted)
    state = found.handle.state_dict()["state"]  # the matrices come first
    torch.testing.assert_close(state[1], wanted.optimizer.state[wanted.net[2].weight], rtol=0, atol=0)


def moments(script: Script) -> dict[str, Any]:
    return script.optimizer.state[script.net[0].weight]


def backward_and_step(script: Script) -> None:
    script.net[0].weight.sum().backward()
    script.optimizer.step()


STOPPED: dict[str, tuple[Habit, Any, str]] = {
    "a given scheduler by epoch": (
        lambda script: script.step % 2 or step_scheduler(script),
        True,
        "leave out schedule=",
    ),
    "a rate under a schedule": (OWN_RATES["a rate"]["before"], chain, "replaces in each step"),
    "new state": (lambda script: script.optimizer.param_groups[0].update(amsgrad=True), None, "'max_exp_avg_sq' only"),
    "a write": (lambda script: moments(script)["exp_avg"].data.zero_(), None, "changes its optimizer's state"),
    "a reset": (lambda script: script.optimizer.state.clear(), None, "changes its optimizer's state"),
    "a new dict": (lambda script: setattr(script.optimizer, "state", {}), None, "changes its optimizer's state"),
    "a load": (
        lambda script: script.optimizer.load_state_dict(script.handle.state_dict()),
        None,
        "before job.attempts",
    ),
    "a hook": (lambda script: script.optimizer.register_step_post_hook(print), None, "has hooks"),
    "a step of its own": (backward_and_step, None, "gradients of its own"),
}


@pytest.mark.parametrize("case", STOPPED)
def test_what_the_job_cannot_follow_stops_it_in_words(case: str):
    habit, schedule, text = STOPPED[case]
    with pytest.raises(ConfigError, match=text):
        Script(None, chain, after=habit).in_job(schedule=schedule)


# -- resuming --------------------------------------------------------------------------------------------------------


@pytest.fixture
def saving(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[str]]:
    """Return a function that gives the settings of a run with checkpoints, which may resume an earlier one."""
    monkeypatch.setattr("elaswave.core.checkpoints.script_digest", lambda _: "1")  # a worker of xdist has no script
    return lambda name, resumes="": [
        *(f"--checkpoint.folder={tmp_path / name}", "--checkpoint.every_steps=99"),
        *[f"--checkpoint.resume={tmp_path / resumes}"] * bool(resumes),
    ]


@pytest.mark.parametrize("script_state", ["all", "off"])
def test_a_resumed_scheduler_is_at_its_step_without_making_all_steps_again(script_state, saving, monkeypatch):
    monkeypatch.setattr("elaswave.engines.pipeline.optimizer.scheduled_options.STEPS_KEPT", 2)
    monkeypatch.setattr("elaswave.engines.pipeline.optimizer.scheduled_options.STEPS_TRIED", 1)
    monkeypatch.setattr("elaswave.engines.pipeline.handles.optimizer.COMPARED_STEPS", (1,))
    settings = ["--elasticity.script_state=off"] * (script_state == "off")
    Script(None, sequence).in_job(*saving("first"), *settings, steps=10, schedule=True)
    made, advance = [], ScheduledOptions._advance
    monkeypatch.setattr(ScheduledOptions, "_advance", lambda self: (made.append(1), advance(self)))
    found = Script(None, sequence).in_job(*saving("second", "first"), *settings, steps=12, schedule=True)
    check(found, Script(None, sequence).in_torch(12, steps_scheduler=True))
    assert len(made) < 8


def with_rate(rate: float) -> Callable[[nn.Module], Any]:
    return lambda net: AdamW(net.parameters(), lr=rate)


@pytest.mark.parametrize("after", [None, step_scheduler], ids=["by the job", "by the script"])
def test_a_given_scheduler_is_drawn_anew_for_another_rate(after: Habit | None, saving):
    Script(None, sequence, after=after).in_job(*saving("first"), steps=3, schedule=True)
    found = Script(with_rate(0.5), sequence, before=note_rate, after=after).in_job(
        *saving("second", "first"), schedule=True
    )
    assert found.seen == Script(with_rate(0.5), sequence, before=note_rate).in_torch(steps_scheduler=True).seen[3:]


def test_what_the_script_has_set_is_resumed_and_undoes_no_other_rate_in_silence(saving):
    habit = OWN_RATES["through the handle"]
    Script(**habit).in_job(*saving("first"), steps=3)
    check(Script(**habit).in_job(*saving("second", "first")), Script(**habit).in_torch())
    with pytest.raises(ConfigError, match=r"param_groups\.0\.lr = 0\.5.*would undo that change"):
        Script(with_rate(0.5), **habit).in_job(*saving("third", "first"))


# -- state -----------------------------------------------------------------------------------------------------------


def note_state(script: Script) -> None:
    file = io.BytesIO()
    torch.save(script.handle.state_dict(), file)
    saved = torch.load(io.BytesIO(file.getvalue()))
    script.seen.append([copy.deepcopy(moments(script)), saved["state"], saved["param_groups"][0]["params"]])


def test_the_state_is_torchs_before_and_after_each_step_and_after_the_job():
    found, wanted = (Script(before=note_state, after=note_state) for _ in range(2))
    check(found.in_job(), wanted.in_torch())
    torch.testing.assert_close([*copy.deepcopy(found.optimizer).state.values()], [*wanted.optimizer.state.values()])
    check(found.in_torch(), wanted.in_torch())


def test_a_job_that_never_reads_the_state_gathers_none(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delattr("elaswave.engines.pipeline.handles.script_state.ScriptState._gather")
    check(Script().in_job(), Script().in_torch())


@pytest.mark.parametrize("make", [None, lambda net: torch.optim.NAdam([{"params": [x]} for x in net.parameters()])])
def test_a_job_begins_with_the_state_that_the_optimizer_has(make: Any):
    def with_earlier_steps() -> Script:
        script = Script(make, after=note_state)
        for stepped in (script.net[0].parameters(), [script.net[0].bias, script.net[2].bias]):  # one has no state yet
            sum(parameter.square().sum() for parameter in stepped).backward()
            script.optimizer.step()
            script.optimizer.zero_grad()
        return script

    check(with_earlier_steps().in_job(), with_earlier_steps().in_torch())


# -- what an optimizer knows its parameters by -----------------------------------------------------------------------


class Knows(torch.optim.Optimizer):
    """Momentum with a factor that `factor_of` finds from the optimizer, a group, a place in it and the parameter."""

    def __init__(self, params: Any, factor_of: Callable[..., Any], **attributes: Any) -> None:
        super().__init__(params, {"lr": 0.02, "count": 0})
        vars(self).update(attributes, factor_of=factor_of)

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        for group in self.param_groups:
            group["count"] += 1
            for place, weight in enumerate(group["params"]):
                if weight.grad is not None:
                    mean = self.state[weight]["mean"] = self.state[weight].get("mean", 0) * 0.5 + weight.grad
                    weight -= group["lr"] / group["count"] * self.factor_of(self, group, place, weight) * mean


def by_attribute(net: nn.Module) -> Knows:
    net[0].weight.sizes = (2, 4)

    def factor_of(*arguments: Any) -> Any:
        weight = arguments[-1]
        return sum(part.norm() for part in weight.grad.split(weight.sizes)).tanh() if hasattr(weight, "sizes") else 1

    return Knows(net.parameters(), factor_of)


def by_closure(net: nn.Module) -> Knows:
    factors = {id(parameter): number for number, parameter in enumerate(net.parameters())}
    return Knows(net.parameters(), lambda *arguments: factors[id(arguments[-1])])


KNOWING: dict[str, Callable[[nn.Module], Knows]] = {
    "names": lambda net: Knows(net.named_parameters(), lambda _, g, i, __: 1 + ("2.w" in g["param_names"][i])),
    "a list": lambda net: Knows([{"params": net.parameters(), "k": [1, 2, 3, 4]}], lambda _, g, i, __: g["k"][i]),
    "an attribute": by_attribute,
    "a set": lambda net: Knows(net.parameters(), lambda own, _, __, w: 1 + (w in own.fast), fast={net[2].bias}),
    "a closure": by_closure,
    "a shape": lambda net: Knows(net.parameters(), lambda _, __, ___, w: 1 + (w.shape == (6, 4))),
}


@pytest.mark.parametrize("case", KNOWING)
def test_an_optimizer_knows_its_parameters(case: str):
    check(Script(KNOWING[case], after=note_state).in_job(), Script(KNOWING[case], after=note_state).in_torch())


def test_an_optimizer_has_the_attributes_that_the_script_sets_and_shows_its_counters():
    def make(net: nn.Module) -> Knows:
        return Knows(net.parameters(), lambda own, *_: own.factor, factor=1)

    def habit(script: Script) -> None:
        script.optimizer.factor = 1 / script.step
        script.seen.append(script.optimizer.param_groups[0]["count"])

    found = Script(make, before=lambda script: script.optimizer.step(), after=habit).in_job()
    check(found, Script(make, after=habit).in_torch())
    assert not found.handle.rule.wholes


def test_an_optimizer_that_fails_the_trial_is_refused_also_when_it_is_changed():
    with pytest.raises(ConfigError, match="depends on other weights"):
        Script(lambda net: Knows(net.parameters(), lambda _, __, place, ___: 1 + (place == 3))).in_job()
    later = Script(
        lambda net: Knows(net.parameters(), lambda own, _, __, w: 1 + (w in own.fast), fast=set()),
        after=lambda script: script.optimizer.fast.add(script.net[0].bias),
    )
    with pytest.raises(ConfigError, match="tells this group's parameters apart"):
        later.in_job()


def test_a_function_whose_optimizer_would_know_the_scripts_parameters_is_refused():
    script = Script(by_attribute)
    with pytest.raises(ConfigError, match="hand over the optimizer itself"):
        script.in_job(make=lambda groups: Knows(groups, script.optimizer.factor_of))


def test_a_frozen_parameter_has_no_state():
    def make(net: nn.Module) -> AdamW:
        net[2].weight.requires_grad_(False)
        return AdamW(net.parameters())

    check(Script(make, after=note_state).in_job(), Script(make, after=note_state).in_torch())
