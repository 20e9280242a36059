"""However an epoch is held, as a permutation, packed or piece by piece, it has the batches that its sampler gives."""

import itertools
import random
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from accelerate.data_loader import SeedableRandomSampler
from support.alone import joined
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, Sampler, SequentialSampler, WeightedRandomSampler
from torch.utils.data._utils import fetch

from elaswave.errors import ConfigError, NotElastic
from elaswave.script.data import order, permutations
from elaswave.script.data.batches import Batches, SeededBatches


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
    with joined(nn.Linear(1, 1)) as job:
        for step in job.steps(DataLoader(range(100), 4, sampler=sampler), batches_per_step=3, **sizes):
            steps.append((step.epoch, step.ends_epoch, [batch.tolist() for batch in step]))
            random.random()
    return steps


class ByRank(Sampler):
    """Asks for its rank only when it is read, as that of ms-swift."""

    def __len__(self):
        return len([*iter(self)])

    def __iter__(self):
        yield from range(1, 24, 2) if torch.distributed.is_initialized() else range(24)


def test_a_sampler_sees_no_process_group(monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    reader = order.SamplerReader(DataLoader(range(24), 12, sampler=ByRank()), seed=0, epoch=0)
    assert reader.length == 2
    assert reader.read(100) == [[*range(12)], [*range(12, 24)]]
    assert torch.distributed.is_initialized()


def test_samples_are_read_by_the_fetcher_that_a_library_has_given_to_torch(monkeypatch):
    """Batches of axolotl are lists of packs."""

    class PackFetcher(fetch._MapDatasetFetcher):
        def fetch(self, packs):
            return self.collate_fn([[self.dataset[index] for index in pack] for pack in packs])

    monkeypatch.setattr(fetch, "_MapDatasetFetcher", PackFetcher)
    data = SeededBatches(DataLoader("abc", collate_fn=lambda packs: [*map("".join, packs)]), seed=0)
    assert data.__getitems__([(0, 0), [2, 0], [1]]) == ["ca", "b"]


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


def test_a_long_epoch_goes_back_to_a_batch_that_it_has_forgotten():
    reader = order.SamplerReader(DataLoader(range(100), 4, sampler=Untold()), seed=0, epoch=0)
    epoch = order.LongOrder(reader, [])
    expected = epoch.get(3)
    epoch.size(range(50, 53))
    assert epoch.get(3) == expected


def test_an_endless_evaluation_is_refused(small_pieces):
    small_pieces()
    with joined(nn.Linear(1, 1)) as job:
        for step in job.steps(DataLoader(range(4), 4)):
            list(step)
            with pytest.raises(ConfigError, match="endless"):
                job.share(DataLoader(range(100), 4, sampler=Untold()))


SAMPLERS = {
    "shuffled": RandomSampler,
    "in order": SequentialSampler,
    "with a generator": lambda data: RandomSampler(data, generator=torch.Generator()),
    "of the Trainer": lambda data: SeedableRandomSampler(data, data_seed=5),
    "a part": lambda data: RandomSampler(data, num_samples=len(data) // 2 + 1),
    "with replacement": lambda data: RandomSampler(data, replacement=True),
    "weighted": lambda data: WeightedRandomSampler([1.0] * len(data), len(data)),
    "keys": lambda data: [f"k{index}" for index in data],
    "pairs": lambda data: [(index, 224) for index in data],
    "mixed": lambda data: [[index, np.int64(index), 1 << 70][index // 20 % 3] for index in data],
}


@pytest.mark.parametrize("make", SAMPLERS.values(), ids=SAMPLERS)
@pytest.mark.parametrize(("size", "drop_last"), [(1, False), (61, False), (96, True), (1001, False), (1001, True)])
def test_an_order_has_the_batches_of_its_sampler_also_when_stored(make, size, drop_last, monkeypatch):
    monkeypatch.setattr(order, "PIECE_INDICES", 10)
    loader = DataLoader(range(size), 8, sampler=make(range(size)), drop_last=drop_last)
    for epoch in (0, 3):
        drawn = order.Order.drawn(loader, 7, epoch)
        expected = order.SamplerReader(loader, 7, epoch).read(10**9)
        assert repr(drawn.first_and_last()) == repr(expected[:1] + expected[-1:])
        for held in [drawn, *map(order.Order.from_stored, filter(None, [drawn.stored()]))]:
            assert repr([held.get(number) for number in range(len(expected) + 1)]) == repr([*expected, None])


def test_an_order_of_an_earlier_release_is_read():
    stored = order.Order.from_stored([2, [2, 1], torch.tensor([5, 3, 9])])
    assert stored.epoch == 2
    assert [stored.get(number) for number in range(3)] == [[5, 3], [9], None]


def test_a_release_that_shuffles_otherwise_is_followed(monkeypatch):
    monkeypatch.setattr(RandomSampler, "__iter__", lambda sampler: reversed(range(len(sampler))))
    assert order.Order.drawn(DataLoader(range(100), 2, shuffle=True), 7, 0).get(0) == [99, 98]


@pytest.mark.parametrize("name", ["shuffled", "of the Trainer"])
def test_a_large_epoch_is_drawn_once_and_never_sent(name, monkeypatch):
    """As when workers join: they compare the first epoch, and get the state within a later one."""
    monkeypatch.setattr(permutations, "LARGE_SAMPLES", 1000)
    randperm, sizes = torch.randperm, []
    monkeypatch.setattr(torch, "randperm", lambda size, **options: sizes.append(size) or randperm(size, **options))
    data = range(5000 + len(name))
    batches = Batches(DataLoader(data, 8, sampler=SAMPLERS[name](data)), 7, lambda position: iter(()))
    for epoch in (0, 0, 1, 1, 1):
        batches.identity()
        batches.get((epoch, 3))
        assert batches.stored_order() is None
        batches.resume({})
        order.Order.drawn(DataLoader(range(50), 8, shuffle=True), 7, epoch).get(0)
    assert sizes.count(len(data)) == 2


@pytest.mark.parametrize("right", ["", "is imported", "doesn't ask", "has resumed", "is alone"])
def test_an_unedited_script_falls_back_if_its_sampler_asks_for_the_group(right, monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    worker = SimpleNamespace(is_unedited=right != "is imported", has_earlier_work=right == "has resumed")
    monkeypatch.setattr(order, "this_worker", worker)
    monkeypatch.setattr(order, "arrival", SimpleNamespace(initial_workers=lambda: 1 if right == "is alone" else 2))
    with nullcontext() if right else pytest.raises(NotElastic, match="asks for the process group"):
        assert steps_of(Untold(8) if right == "doesn't ask" else ByRank(), epochs=2)
