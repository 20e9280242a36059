"""Code that runs a second time leaves no trace."""

import sys

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from elaswave.script.variables.undo import Undo


class Counted:
    steps = 0


class Derived(Counted):
    pass


class Slotted:
    __slots__ = ("steps",)


def function():
    pass


@pytest.mark.parametrize("holder", [Counted(), Derived, Slotted(), function, nn.Identity()])
def test_a_count_that_begins_in_a_repeated_batch_is_put_back(holder):
    undo = Undo({"test()": sys._getframe()})
    holder.steps = getattr(holder, "steps", 0) + 1
    assert undo.put_back() == ["test().holder.steps"]
    assert getattr(holder, "steps", 0) == 0


def chained(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.5)]
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


@pytest.mark.parametrize("schedule", [chained, lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, 10)])
@pytest.mark.parametrize("repeated", range(4))
def test_an_optimizer_and_a_scheduler_that_are_not_kept_count_a_repeated_step_once(schedule, repeated: int):
    def trained(repeated: int | None) -> float:
        temperature = torch.ones(1, requires_grad=True)
        optimizer = torch.optim.Adam([temperature], 0.1)
        scheduler = schedule(optimizer)

        def update():
            temperature.grad = temperature.detach() ** 3
            optimizer.step()
            scheduler.step()

        for number in range(6):
            if number == repeated:
                undo = Undo({"held": [scheduler]}, has_training_state=True)
                update()
                undo.put_back()
            update()
        return temperature.item()

    assert trained(repeated) == trained(None)


def test_the_optimizer_of_kept_parameters_keeps_the_state_that_it_has_loaded():
    weight = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([weight], 0.1, momentum=0.9)
    undo = Undo({"held": [lr_scheduler.StepLR(optimizer, 1)]}, {id(weight)}, has_training_state=True)
    optimizer.load_state_dict(optimizer.state_dict() | {"state": {0: {"momentum_buffer": torch.ones(1)}}})
    assert undo.put_back() == []
    assert optimizer.state[weight]["momentum_buffer"] == 1


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
def test_a_source_of_data_keeps_its_position():
    stateful = pytest.importorskip("torchdata.stateful_dataloader")
    batches = iter(stateful.StatefulDataLoader(range(4)))
    undo = Undo({"held": [batches]}, has_training_state=True)
    next(batches)
    assert undo.put_back() == []
