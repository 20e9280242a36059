"""Any process gets a scheduler's options with the same bits, by work that doesn't grow with the step."""

import json
import math
import random
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.configured import train
from torch.optim import lr_scheduler as lrs

from elaswave.config import from_mapping
from elaswave.engines.pipeline.optimizer.scheduled_options import STEPS_KEPT, ScheduledOptions
from elaswave.engines.pipeline.recovery.reports import Reporter

STEP = 1500
LAST = STEP + 200


class WarmsUp:
    """Wraps another scheduler, which begins late, and has neither a `state_dict` nor a base class."""

    def __init__(self, optimizer):
        self.groups = optimizer.param_groups
        self.later = lrs.ExponentialLR(optimizer, 0.999)
        self.table = [number / 10_000 for number in range(1100)]
        self.count = 0

    def step(self):
        self.count += 1
        if self.count < len(self.table):
            self.groups[0]["lr"] = self.table[self.count]
        else:
            self.later.step()


class Hides:
    """Has its state where it can't be read or set."""

    def __init__(self, optimizer, draw):
        self.optimizer = optimizer
        self.draw = draw

    def step(self):
        self.optimizer.param_groups[0]["lr"] = self.draw()


def late_counter():
    calls = 0

    def draw():
        nonlocal calls
        calls += 1
        return max(calls, 1200)

    return draw


def cosine(length=2000):
    return partial(lrs.CosineAnnealingLR, T_max=length)


READABLE = {
    "cosine": cosine(),
    "restarts": partial(lrs.CosineAnnealingWarmRestarts, T_0=100, T_mult=2),
    "one cycle": partial(lrs.OneCycleLR, max_lr=1.0, total_steps=LAST),
    "cyclic": partial(lrs.CyclicLR, base_lr=0.1, max_lr=1.0, step_size_up=70, mode="exp_range", gamma=0.999),
    "steps": partial(lrs.MultiStepLR, milestones=[1200, 1550]),
    "lambda": lambda own: lrs.LambdaLR(own, lambda step: math.cos(step / 2000)),
    "product": lambda own: lrs.MultiplicativeLR(own, partial(lambda _, factor: factor, factor=0.999)),
    "chain": lambda own: lrs.ChainedScheduler([lrs.StepLR(own, 333), lrs.PolynomialLR(own, 2000)]),
    "sequence": lambda own: lrs.SequentialLR(own, [lrs.LinearLR(own, total_iters=1200), cosine()(own)], [1200]),
    "own": WarmsUp,
}
UNREADABLE = {
    "closure": lambda own: Hides(own, late_counter()),
    "iterator": lambda own: Hides(own, count().__next__),
    "generator": lambda own: Hides(own, partial(random.Random.random, random.Random(0))),
}


def worker(schedule, step=0, lr=0.1):
    def make():
        return torch.optim.SGD([{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)]}], lr=lr, momentum=0.5)

    return ScheduledOptions(make, schedule, LAST, job_step=lambda: step)


@pytest.fixture
def steps(monkeypatch):
    """A list that gets an entry for each step of a scheduler."""
    made = []
    advance = ScheduledOptions._advance
    monkeypatch.setattr(ScheduledOptions, "_advance", lambda self: (made.append(1), advance(self)))
    return made


@pytest.mark.parametrize("name", [*READABLE, *UNREADABLE, "tensor"])
def test_survivors_and_new_workers_go_on_from_a_recent_state_with_the_same_bits(name, steps):
    schedule = (READABLE | UNREADABLE).get(name, cosine())
    survivor, newcomer = (worker(schedule, step, torch.tensor(0.1) if name == "tensor" else 0.1) for step in (STEP, 0))
    wanted = [survivor.at(step) for step in range(STEP - STEPS_KEPT, LAST)]
    newcomer.adopt(survivor.state_for(STEP))
    for each in (survivor, newcomer):
        each.at(1)  # as a script may ask
        steps.clear()
        assert [each.at(step) for step in range(STEP - STEPS_KEPT, LAST)] == wanted
        assert len(steps) <= len(wanted) + STEPS_KEPT or name in UNREADABLE


def test_a_recovery_sends_the_state_only_to_a_worker_that_is_far_behind(steps, monkeypatch):
    sent = []
    monkeypatch.setattr("elaswave.state.states.broadcast", lambda _, value, source: (sent.append(value), sent[0])[1])
    survivor, newcomer = worker(cosine(), STEP), worker(cosine())
    wanted = survivor.at(STEP)

    def recover(*members):
        known = [schedule.known_step(step) for schedule, step in members]
        for rank, (schedule, step) in enumerate(members):
            member = SimpleNamespace(step=step, world=partial(SimpleNamespace, rank=rank))
            reporter = SimpleNamespace(_member=member, _optimizer=SimpleNamespace(schedules=[schedule]))
            Reporter._share_schedules(reporter, known)

    recover((survivor, STEP), (survivor, STEP - STEPS_KEPT))
    assert not sent
    recover((survivor, STEP), (newcomer, 0))
    steps.clear()
    assert newcomer.at(STEP) == wanted
    assert len(steps) < 2 * STEPS_KEPT


def test_a_state_of_another_schedule_or_a_damaged_one_is_passed_over():
    earlier = worker(cosine(), STEP)
    wanted = earlier.at(STEP)
    identity, step, state = json.loads(text := earlier.state_for(STEP))
    changed = worker(cosine(3000))
    changed.adopt(text)
    assert changed.at(STEP) == worker(cosine(3000)).at(STEP) != wanted
    for damaged in ("", text[:-9], "7", json.dumps([identity, step, state | {"groups": {"0": {"lr": "?"}}}])):
        resumed = worker(cosine())
        resumed.adopt(damaged)
        assert resumed.at(STEP) == wanted


def test_a_resumed_run_goes_on_from_the_state_in_its_checkpoint(tmp_path: Path, steps, torch_as_before, monkeypatch):
    monkeypatch.setattr("elaswave.engines.pipeline.optimizer.scheduled_options.STEPS_KEPT", 2)
    monkeypatch.setattr("elaswave.engines.pipeline.optimizer.scheduled_options.STEPS_TRIED", 1)
    monkeypatch.setattr("elaswave.engines.pipeline.handles.optimizer.COMPARED_STEPS", (1,))

    def digest_after(last: int, name: str, resume: str = "") -> str:
        settings = {
            "model": {"layers": 1, "width": 8, "heads": 1, "sequence_length": 4},
            "training": {"steps": last, "train_batch_size": 2},
            "optimizer": {"scheduler": "torch.optim.lr_scheduler:ExponentialLR", "scheduler_options": {"gamma": 0.9}},
            "checkpoint": {"folder": str(tmp_path / name), "every_steps": 99, "resume": resume},
            "run": {"progress": False},
        }
        steps.clear()
        train(from_mapping(settings))
        return json.loads(next(tmp_path.glob(f"{name}/step-*/elaswave.json")).read_text())["digest"]

    wanted = digest_after(11, "whole")
    digest_after(10, "first")
    assert digest_after(11, "second", str(tmp_path / "first")) == wanted
    assert len(steps) == 3
