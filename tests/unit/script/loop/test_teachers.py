"""Parameters that forward() changes move once in a step; those that can't be restored are named."""

from collections.abc import Callable

import pytest
import torch
from support.alone import joined
from torch import nn
from torch.utils.data import DataLoader

from elaswave.errors import ConfigError


class Pair(nn.Module):
    def __init__(self, width: int = 2) -> None:
        super().__init__()
        self.student, self.teacher = nn.Linear(2, 2), nn.Linear(2, width)
        nn.init.constant_(self.teacher.weight, 0.0)

    @torch.no_grad()
    def follow(self, number: int) -> None:
        self.teacher.weight.data = self.teacher.weight.data + number


def train(net: Pair, change: Callable[[int], object], *, evaluates: bool = False) -> None:
    """Two steps of three batches; `change` gets the number of each, or -1 in the evaluation before a step."""
    loader = DataLoader(torch.ones(6, 2), 1)
    with joined(net, torch.optim.SGD(net.student.parameters())) as job:
        for step in job.steps(loader, batches_per_step=3):
            for _ in job.share(loader) if evaluates else ():
                change(-1)
            for number, x in enumerate(step):
                change(number)
                net.student(x).square().mean().backward()


@pytest.mark.parametrize("evaluates", [False, True])
def test_every_batch_finds_the_same_teacher_and_the_first_one_decides(evaluates: bool):
    net, found = Pair(), []

    def change(number: int) -> None:
        found.append(net.teacher.weight.unique().tolist())
        net.follow(number + 1 if number >= 0 else 7)

    train(net, change, evaluates=evaluates)
    once = len(found) // 2
    assert found == [[0.0]] * once + [[1.0]] * once
    assert net.teacher.weight.eq(2).all()


def test_an_evaluation_does_not_tell_that_there_is_no_teacher():
    net = Pair()
    train(net, lambda number: number >= 0 and net.follow(1), evaluates=True)
    assert net.teacher.weight.eq(2).all()


def test_a_teacher_that_begins_to_move_later_is_named():
    net = Pair()
    with pytest.raises(ConfigError, match=r"teacher.weight.*not from the first batch on; update it after that loop"):
        train(net, lambda number: number and net.follow(1))


def test_a_teacher_that_is_too_large_for_copies_is_named():
    net = Pair(width=9)

    def change(number: int) -> None:
        if number:
            net.teacher.weight.detach().add_(1)
        else:  # as a frozen layer that is packed when it is first used
            net.teacher.weight.data = net.teacher.weight.data.clone()

    with pytest.raises(ConfigError, match=r"teacher.weight.*too large to be copied"):
        train(net, change)
