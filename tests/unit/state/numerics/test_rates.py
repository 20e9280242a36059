"""The learning rate hits the corners of its schedule."""

import pytest

from elaswave.config import Optimizer
from elaswave.state.numerics.norm import learning_rate


def test_learning_rate():
    config = Optimizer(lr=1.0, min_lr=0.1, warmup_steps=4)
    rates = [learning_rate(step, config, 20) for step in range(1, 21)]
    assert rates[:4] == [0.25, 0.5, 0.75, 1.0]
    assert rates[-1] == pytest.approx(0.1)
    assert rates[3:] == sorted(rates[3:], reverse=True)
    assert learning_rate(12, config, 20) == pytest.approx(0.55)


def test_a_constant_learning_rate():
    config = Optimizer(lr=1.0, warmup_steps=4, schedule="constant")
    assert [learning_rate(step, config, 20) for step in (1, 4, 5, 20)] == [0.25, 1.0, 1.0, 1.0]


def test_learning_rate_without_warm_up_and_with_nothing_else():
    assert learning_rate(1, Optimizer(lr=1.0, min_lr=0.1, warmup_steps=0), 1) == pytest.approx(0.1)
    assert learning_rate(3, Optimizer(lr=1.0, min_lr=0.1, warmup_steps=3), 3) == 1.0
