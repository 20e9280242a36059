"""PyTorch's profiler shows steps and recoveries by their phases; while it is off, torch gets no call for them."""

from collections import Counter

import pytest
import torch
from torch import nn
from torch.profiler import profile, schedule
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.run.events import Phase, StepPart

STEPS = 4
BATCHES = 2  # of a step
DATA = TensorDataset(torch.ones(STEPS * BATCHES, 2), torch.ones(STEPS * BATCHES, 1))


def join(**options):
    sizes = [f"--training.steps={STEPS}", f"--training.train_batch_size={BATCHES}", "--training.micro_batch_size=1"]
    return ew.join(ew.load_config(None, ["--run.progress=false", *sizes]), **options)


def train_pipeline(**options):
    net = nn.Sequential(nn.Linear(2, 1))
    with join(**options) as job:
        model = job.pipeline(net, DATA, loss=nn.MSELoss())
        sharded = job.shard(torch.optim.SGD(net.parameters(), lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                sharded.step()


def train_loop(after_step=lambda: None):
    net = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    with join() as job:
        job.keep(net, optimizer)
        for step in job.steps(DataLoader(DATA), batches_per_step=BATCHES):
            for x, y in step:
                nn.functional.mse_loss(net(x), y).backward()
            optimizer.step()
            after_step()


def ranges_of(profiler: profile) -> Counter[str]:
    names = (event.name.partition("elaswave::") for event in profiler.events())
    return Counter(name for _, is_ours, name in names if is_ours)


def test_a_pipeline_shows_every_part_of_its_steps_with_its_operators():
    with profile() as profiler:
        train_pipeline()
    ranges = ranges_of(profiler)
    assert ranges[StepPart.FORWARD] == STEPS * BATCHES
    assert ranges[StepPart.BACKWARD] >= STEPS * BATCHES  # the gradients of the weights may have a pass of their own
    assert {ranges[part] for part in {*StepPart} - {StepPart.FORWARD, StepPart.BACKWARD}} == {STEPS}
    forward = next(event for event in profiler.events() if event.name == "elaswave::forward")
    assert "aten::mse_loss" in {child.name for child in forward.cpu_children}


def test_a_recovery_shows_its_phases_in_their_order():
    """A job enters its first view as it enters one after a failure."""
    with profile() as profiler:
        train_pipeline()
    (recovery,) = [event for event in profiler.events() if event.name == "elaswave::recovery"]
    assert [child.name for child in recovery.cpu_children] == [f"elaswave::{phase}" for phase in Phase]


def test_a_callback_profiles_some_steps_of_a_pipeline():
    seen = []
    steps = schedule(wait=1, warmup=1, active=1, repeat=1)
    profiler = profile(schedule=steps, on_trace_ready=lambda done: seen.append(ranges_of(done)))

    class Profile:
        def on_step_committed(self, event):
            profiler.step()

    with profiler:
        train_pipeline(callbacks=[Profile()])
    (ranges,) = seen
    assert ranges[StepPart.FORWARD] == BATCHES
    assert ranges[StepPart.COMMIT] == 1


def test_a_loop_shows_the_parts_of_the_steps_that_its_script_chooses():
    with profile(schedule=schedule(wait=1, warmup=1, active=1, repeat=1)) as profiler:
        train_loop(profiler.step)
    assert ranges_of(profiler) == {"forward": BATCHES, "reduce": 1, "commit": 1, "snapshot": 1}


@pytest.mark.parametrize("train", [train_pipeline, train_loop])
def test_no_range_is_opened_while_no_profiler_runs(train, monkeypatch):
    opened = []
    record_function = torch.autograd.profiler.record_function
    enter = record_function.__enter__
    monkeypatch.setattr(record_function, "__enter__", lambda self: opened.append(self.name) or enter(self))
    train()
    assert any(name.startswith("Optimizer.") for name in opened), "torch's own ranges are seen"
    assert [name for name in opened if name.startswith("elaswave::")] == []
