"""A cache that grows in forward() stays in step with the attributes that describe it."""

import pytest
import torch
from support.alone import joined
from support.models.growing import Growing
from torch import nn
from torch.utils.data import DataLoader


def train(net: nn.Module, lengths: list[int], after_batch=lambda: None) -> None:
    """Steps of two batches, each of one length."""
    weight = nn.Parameter(torch.ones(1))
    with joined(net, torch.optim.SGD([weight])) as job:
        for step in job.steps(DataLoader(lengths), batches_per_step=2):
            for length in step:
                (weight * net.positions(int(length))).sum().backward()
                after_batch()


@pytest.mark.parametrize("kind", ["lazy", "saved", "rescaled"])
def test_every_batch_finds_the_cache_of_the_last_step_and_the_first_one_decides(kind: str):
    net, lengths = Growing(kind), []
    train(net, [3, 9, 5, 4, 2, 7], lambda: lengths.append((net.length, float(net.scale))))
    assert lengths == [(length, length) for length in (3, 9, 5, 4, 5, 7)]
    assert net.length == 5
    alone = Growing(kind)
    assert torch.equal(alone.positions(5), net.positions(5))


def test_other_attributes_are_the_scripts_own():
    """Those of a module without a cache, results with gradients, and the mode."""
    net = Growing("lazy")
    net.other = nn.BatchNorm1d(1)

    def after_batch() -> None:
        net.other.calls = getattr(net.other, "calls", 0) + 1
        net.other.num_batches_tracked = net.other.num_batches_tracked + 1
        net.result = torch.tensor(float(net.other.calls), requires_grad=True)
        net.train(net.other.calls == 1)

    train(net, [3, 9], after_batch)
    assert net.other.calls == 2
    assert net.result.item() == 2
    assert net.training is False
