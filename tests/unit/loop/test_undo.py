"""Code that runs a second time leaves no attribute behind."""

import sys

import pytest
from torch import nn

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
