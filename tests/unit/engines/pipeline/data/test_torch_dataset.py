"""Data sets of torch give the same samples by number, whatever was asked before."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from elaswave.engines.pipeline.data.microbatch import SampleIds
from elaswave.engines.pipeline.data.torch_dataset import MapDataset, StreamDataset, as_indexed_dataset
from elaswave.errors import ConfigError


class Squares(Dataset):
    def __len__(self):
        return 20

    def __getitem__(self, index):
        return torch.tensor([float(index)]), index * index


class Stream(IterableDataset):
    def __init__(self, size=10):
        self.size, self.read = size, 0

    def __iter__(self):
        for number in range(self.size):
            self.read += 1
            yield torch.tensor([float(number)]), number


def test_samples_of_a_map_are_collated():
    data = as_indexed_dataset(Squares(), 4)
    assert isinstance(data, MapDataset)
    inputs, targets = data.batch([3, 5])
    assert inputs.tolist() == [[3.0], [5.0]]
    assert targets.tolist() == [9, 25]
    assert data.identity() == as_indexed_dataset(Squares(), 4).identity()


def test_a_stream_has_numbers_begins_again_and_goes_back():
    data = as_indexed_dataset(Stream(), 2)
    assert isinstance(data, StreamDataset)
    assert data.batch([8, 9])[1].tolist() == [8, 9]
    assert data.batch([10, 13])[1].tolist() == [0, 3]
    read = data._dataset.read
    assert data.batch([10, 13])[1].tolist() == [0, 3]
    assert data._dataset.read == read  # a step that is offered again finds its samples
    assert data.batch([1])[1].tolist() == [1]


class Single(Squares):
    def __getitem__(self, index):
        return torch.zeros(3)


@pytest.mark.parametrize(
    ("data", "why"),
    [(Single(), "return a pair"), (Stream(0), "yields no samples"), (object(), "give it __len__ and __getitem__")],
)
def test_what_is_no_data_set_is_refused(data, why):
    with pytest.raises(ConfigError, match=why):
        as_indexed_dataset(data, 2)


def generator(size=1000):
    yield from ((torch.tensor([float(number)]), number) for number in range(size))


class OwnIterator(IterableDataset):
    def __iter__(self):
        self.source = generator(30)
        return self

    def __next__(self):
        return next(self.source)


def test_a_stream_that_is_its_own_iterator_starts_again_only_at_its_end():
    data = as_indexed_dataset(OwnIterator(), 1)
    assert [data.batch([index])[1].item() for index in range(40)] == [*range(30), *range(10)]


class Lines(IterableDataset):
    """Opens its source once, so that a second iteration goes on behind the first."""

    def __init__(self, size=1000):
        self.source = generator(size)

    def __iter__(self):
        yield from (sample for sample in self.source)


@pytest.mark.parametrize("make", [generator, Lines])
def test_a_stream_that_can_be_read_once_loses_no_sample_and_says_what_it_cannot_give(make):
    data = as_indexed_dataset(make(), 1)
    assert data.identity() == as_indexed_dataset(make(), 1).identity()
    assert [data.batch([index])[1].item() for index in range(40)] == list(range(40))
    assert data.batch([39])[1].item() == 39
    with pytest.raises(ConfigError, match="cannot be read again from its start"):
        data.batch([1])
    short = as_indexed_dataset(make(3), 2)
    assert short.batch([0, 1, 2])[1].tolist() == [0, 1, 2]
    with pytest.raises(ConfigError, match=r"ended after 3 samples.*__iter__ reopens the source"):
        short.batch([3])


class Augmented(Dataset):
    """Draws from one generator in every sample, and from another one in a few."""

    def __len__(self):
        return 12

    def __getitem__(self, index):
        rare = random.gauss(0, 1) if index % 5 == 4 else 0.0
        return torch.rand(2) + rare, float(np.random.randn())

    def collate(self, samples):
        inputs, targets = default_collate(samples)
        return inputs + torch.rand(()), targets


class Shuffled(IterableDataset):
    def __init__(self):
        self.data = Augmented()

    def __iter__(self):
        yield from (self.data[index] for index in random.sample(range(12), 12))


def state():
    return torch.get_rng_state().tolist(), str(np.random.get_state()), random.getstate()


class NoisyLines(Lines):
    """Draws, and can be read once all the same."""

    def __iter__(self):
        yield from ((x + torch.rand(()) + random.random(), y) for x, y in self.source)


def test_a_stream_that_draws_is_read_once():
    assert as_indexed_dataset(NoisyLines(), 4).batch([0, 1, 9])[1].tolist() == [0, 1, 9]


@pytest.mark.parametrize("batches", [{}, {"batch_size": 4}, {"batch_sampler": [[0, 1], [2, 3]]}])
def test_a_loader_of_batches_is_refused(batches):
    with pytest.raises(ConfigError, match=r"'DataLoader': the job makes the batches itself; pass loader.dataset"):
        as_indexed_dataset(DataLoader(Squares(), **batches), 2)


def test_a_loader_without_batches_is_a_stream_of_samples():
    assert as_indexed_dataset(DataLoader(Squares(), batch_size=None), 2).batch([0, 1, 2])[1].shape == (3,)


@pytest.mark.parametrize("make", [Augmented, Shuffled, NoisyLines, lambda: iter(Shuffled())])
def test_what_a_sample_draws_is_its_own_and_the_script_keeps_its_generators(make):
    steps = [SampleIds(range(first, first + 4), 7, first) for first in range(0, 12, 4)]
    random.seed(1), np.random.seed(1), torch.manual_seed(1), np.random.randn()
    before, one = state(), as_indexed_dataset(make(), 4, 7)
    found = [one.batch(ids) for ids in steps]
    assert state() == before
    random.seed(2), np.random.seed(2), torch.manual_seed(2)
    other = as_indexed_dataset(make(), 4, 7)
    assert one.identity() == other.identity()
    order = (2, 0, 1) if make is Augmented else (0, 1, 2)
    again = {place: other.batch(steps[place]) for place in order}
    for place, (inputs, targets) in enumerate(found):
        assert torch.equal(inputs, again[place][0])
        assert torch.equal(targets, again[place][1])
    if make is Augmented:
        later = one.batch(SampleIds(range(4), 7, 12))
        assert not torch.equal(later[0], found[0][0]), "an epoch later a sample is augmented anew"


class Rows(Dataset):
    def __init__(self, *samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.samples[index]


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (Rows(), "has no samples"),
        (Rows({"ids": 1, "labels": 2}), r"a dict of ids, labels; return a pair \(dict of inputs, target\)"),
        (Rows(torch.zeros(3)), r"a tensor alone; return a pair \(input, target\): \(x, x\)"),
        (Rows((1, 2, 3)), "a tuple of 3; return a pair"),
        (Rows((torch.zeros(1), "word")), "without a tensor; return numbers"),
    ],
)
def test_a_sample_that_is_no_pair_is_refused_with_what_to_return(data, why):
    with pytest.raises(ConfigError, match=why):
        as_indexed_dataset(data, 2).identity()


def test_samples_that_do_not_fit_together_are_refused_unless_the_data_set_collates_them():
    data = Rows((torch.zeros(2), 0), (torch.zeros(3), 1))
    with pytest.raises(ConfigError, match=r"cannot be put together.*collate\(samples\)"):
        as_indexed_dataset(data, 2).batch([0, 1])
    data.collate = lambda samples: (torch.cat([x for x, _ in samples]), torch.tensor([y for _, y in samples]))
    assert as_indexed_dataset(data, 2).batch([0, 1])[0].shape == (5,)


def test_dicts_of_inputs_stay_dicts():
    inputs, targets = as_indexed_dataset(Rows(({"x": torch.zeros(3)}, 1)), 1).batch([0, 0])
    assert inputs["x"].shape == (2, 3)
    assert targets.tolist() == [1, 1]
