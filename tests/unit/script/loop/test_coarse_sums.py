"""Compact sums keep fewer bits the more batches a step has, and the user is told when these are too few."""

from types import SimpleNamespace

import pytest
import torch

from elaswave.base.log import worker_log
from elaswave.config import Numerics
from elaswave.script.loop.checks import hints
from elaswave.state.numerics.scales import compact_bits
from elaswave.state.numerics.sums import Sums


@pytest.mark.parametrize("num_batches", [1, 96, 512, 513, 4096])
def test_the_bits_that_are_named_are_those_that_are_kept(num_batches):
    unit = 2.0 ** -compact_bits(num_batches)
    parameter = torch.nn.Parameter(torch.zeros(3))
    sums = Sums(Numerics.COMPACT, [parameter], [0])
    sums.begin(num_batches)
    sums.rescale([0.75])
    assert 2.0 ** -(44 + sums._kernel_exponent(0)) == unit


@pytest.mark.parametrize(
    ("numerics", "num_batches", "times"), [("compact", 512, 0), ("compact", 4096, 1), ("exact", 4096, 0)]
)
def test_too_few_bits_are_told_once(numerics, num_batches, times, monkeypatch):
    lines = []
    monkeypatch.setattr(worker_log, "warning", lines.append)
    of_loop = hints.Hints(kept=None, script=None, status=SimpleNamespace(is_main=True))
    for _ in range(2):
        of_loop.tell_of_coarse_sums(Numerics(numerics), num_batches)
    assert ["only 13 bits" in line for line in lines] == [True] * times
