"""The learning rate hits the corners of its schedule."""

import pytest

from elaswave.config import Optimizer
from elaswave.engines.pipeline.optimizer.schedules import rate_at


def test_learning_rate():
    config = Optimizer(lr=1.0, min_lr=0.1, warmup_steps=4)
    rates = [rate_at(step, 20, config, peak=config.lr, end=config.min_lr) for step in range(1, 21)]
    assert rates[:4] == [0.25, 0.5, 0.75, 1.0]
    assert rates[-1] == pytest.approx(0.1)
    assert rates[3:] == sorted(rates[3:], reverse=True)
    assert rate_at(12, 20, config, peak=config.lr, end=config.min_lr) == pytest.approx(0.55)


def test_a_constant_learning_rate():
    config = Optimizer(lr=1.0, warmup_steps=4, schedule="constant")
    assert [rate_at(step, 20, config, peak=config.lr, end=config.min_lr) for step in (1, 4, 5, 20)] == [
        0.25,
        1.0,
        1.0,
        1.0,
    ]


def test_learning_rate_without_warm_up_and_with_nothing_else():
    assert rate_at(1, 1, Optimizer(lr=1.0, min_lr=0.1, warmup_steps=0), peak=1.0, end=0.1) == pytest.approx(0.1)
    assert rate_at(3, 3, Optimizer(lr=1.0, min_lr=0.1, warmup_steps=3), peak=1.0, end=0.1) == 1.0
