"""Samplers without end, or without a length, are read piece by piece, and give what they give when read at once."""

import itertools
import random

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, Sampler

import elaswave
from elaswave.errors import ConfigError
from elaswave.script.data import order


class Untold(Sampler):
    """Has no length, and draws from a global generator and from one of its own."""

    def __init__(self, size=None):
        self.size, self.parts = size, [random.Random(1)]

    def __iter__(self):
        for _ in itertools.islice(itertools.count(), self.size):
            yield random.randrange(50) + self.parts[0].randrange(50)


def steps_of(sampler, **sizes):
    """Epoch, whether it ends, and batches of each step."""
    steps = []
    with elaswave.join(elaswave.load_config(None, ["--run.progress=false"])) as job:
        job.keep(nn.Linear(1, 1))
        for step in job.steps(DataLoader(range(100), 4, sampler=sampler), batches_per_step=3, **sizes):
            steps.append((step.epoch, step.ends_epoch, [batch.tolist() for batch in step]))
            random.random()
    return steps


@pytest.fixture
def small_pieces(monkeypatch):
    def shrink():
        for name in ("LISTED_MAX", "UNSIZED_MAX", "PIECE_INDICES"):
            monkeypatch.setattr(order, name, 10)

    torch.manual_seed(0)
    return shrink


@pytest.mark.parametrize("size", [96, 97, 104])
@pytest.mark.parametrize("sizes", [{"epochs": 2}, {"steps": 20}, {"steps": 20, "after": 11}])
def test_pieces_change_nothing_of_an_epoch_that_ends(size, sizes, small_pieces):
    expected = steps_of(Untold(size), **sizes)
    small_pieces()
    torch.manual_seed(0)
    assert steps_of(Untold(size), **sizes) == expected


def test_pieces_change_nothing_of_a_sampler_with_a_length(small_pieces):
    sampler = RandomSampler(range(100), replacement=True, num_samples=500)
    expected = steps_of(sampler, epochs=2)
    small_pieces()
    torch.manual_seed(0)
    assert steps_of(sampler, epochs=2) == expected


@pytest.mark.parametrize("sampler", [Untold(), RandomSampler(range(100), replacement=True, num_samples=10**10)])
def test_an_endless_sampler_is_gone_on_with(sampler, small_pieces):
    small_pieces()
    expected = steps_of(sampler, steps=9)
    torch.manual_seed(0)
    assert steps_of(sampler, steps=9, after=6) == expected[6:]
    assert len({str(batches) for *_, batches in expected}) == 9


def test_an_endless_evaluation_is_refused(small_pieces):
    small_pieces()
    with elaswave.join(elaswave.load_config(None, ["--run.progress=false"])) as job:
        job.keep(nn.Linear(1, 1))
        for step in job.steps(DataLoader(range(4), 4)):
            list(step)
            with pytest.raises(ConfigError, match="endless"):
                job.share(DataLoader(range(100), 4, sampler=Untold()))
