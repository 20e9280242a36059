"""Workers notice other data also in samples that are objects, and read a stream with a generator alike."""

import os
from collections import UserDict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from elaswave.script.data.batches import Batches


class Image:
    def __init__(self, shade):
        self._shade = shade

    @property
    def __array_interface__(self):
        return {"shape": (1,), "typestr": "|u1", "data": bytes([self._shade]), "version": 3}


KINDS = {
    "graph": lambda row: SimpleNamespace(store=UserDict(x=torch.tensor([row])), pid=os.urandom(4).hex()),
    "tokens": lambda row: UserDict(input_ids=[row, 2]),
    "image": lambda row: {"image": Image(row)},
    "array": lambda row: SimpleNamespace(parts=[np.array([row])]),
}


def batches_of(data, **options) -> Batches:
    return Batches(DataLoader(data, 2, **options), 0, lambda _: iter(()))


@pytest.mark.parametrize("kind", KINDS)
def test_other_contents_have_another_digest_and_the_identity_of_stored_runs(kind):
    first, again, other = (batches_of([*map(KINDS[kind], rows)]) for rows in (range(8), range(8), range(8, 16)))
    assert first.contents_of_objects() == again.contents_of_objects() != other.contents_of_objects()
    assert first.identity() == other.identity()


def test_plain_samples_have_nothing_beyond_their_identity():
    assert batches_of([(torch.ones(2), "text", 3)] * 4).contents_of_objects() == ""


class Drawing(IterableDataset):
    def __init__(self):
        self.generator = torch.Generator()

    def __iter__(self):
        while True:
            yield torch.rand(1, generator=self.generator)


@pytest.mark.parametrize("processes", [0, 1])
def test_a_streams_own_generator_does_not_depend_on_which_batches_a_worker_has_computed(processes):
    context = "fork" if processes else None  # torch can't send a generator to another process

    def read_as(rank):
        data = Drawing()
        batches = batches_of(data, num_workers=processes, multiprocessing_context=context)
        values = []
        for number in range(3):
            data.generator.manual_seed(10 * number + rank)  # as a loop does for each of its batches
            values += batches.get((0, number)).flatten().tolist()
        batches.close()
        return values

    assert read_as(0) == read_as(1)
    assert len({*read_as(0)}) == 6
