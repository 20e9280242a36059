"""Micro-batches of data of one's own: the same whoever makes them, or refused with what to write."""

import pytest
import torch

from elaswave.config import Config
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.errors import ConfigError


class Noisy:
    """Draws from torch's global generator."""

    def __init__(self, size=16):
        self.size = size

    def __len__(self):
        return self.size

    def sample(self, index):
        return index + torch.rand(3)

    def identity(self):
        return "noisy"


class Batched(Noisy):
    def batch(self, ids):
        return torch.stack([self.sample(index) for index in ids]), torch.zeros(len(ids), 1 + ids[0] % 5)


class Uneven(Noisy):
    def sample(self, index):
        return torch.zeros(1 + index)


def source(dataset, **training):
    sizes = {"train_batch_size": 8, "micro_batch_size": 4, **training}
    return MicroBatches(Config.model_validate({"training": sizes}), dataset)


@pytest.mark.parametrize("kind", [Noisy, Batched])
def test_what_samples_draw_depends_on_neither_order_nor_script(kind):
    one, other = source(kind()), source(kind())
    wanted = {(step, n): one.batch(one.ids(step, n))[0] for step in (1, 2, 3) for n in (0, 1)}
    torch.manual_seed(5)
    before = torch.get_rng_state()
    for step, n in reversed(wanted):
        assert torch.equal(other.batch(other.ids(step, n))[0], wanted[step, n])
    assert torch.equal(torch.get_rng_state(), before)
    same = source(kind(4), train_batch_size=4)  # the same samples in every step, in some order
    first, later = (same.batch(same.ids(step, 0))[0] for step in (1, 2))
    assert not torch.equal(first.sort(0)[0], later.sort(0)[0])


def test_targets_are_looked_at_in_several_samples_where_they_may_differ():
    assert source(Batched()).targets_per_sample == 5
    assert source(Noisy()).targets_per_sample == 2


def test_data_that_makes_no_batch_is_refused():
    with pytest.raises(ConfigError, match="has no samples"):
        source(Noisy(0))
    with pytest.raises(ConfigError, match=r"cannot be stacked.*batch\(ids\)"):
        source(Uneven()).batch([0, 1])
