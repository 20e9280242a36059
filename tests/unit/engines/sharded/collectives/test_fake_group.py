"""The collectives of a script return harmless values while the other workers can't answer."""

import pickle

import torch

from elaswave.engines.sharded.collectives.process_group import FakeGroup


def test_an_object_that_a_failed_worker_was_to_broadcast_is_none():
    """Torch asks for the sizes of the objects, and then for the bytes of all."""
    survivor, sizes = FakeGroup(0, 2), torch.zeros(2, dtype=torch.long)
    survivor.broadcast(sizes, 1)
    data = torch.zeros(int(sizes.sum()), dtype=torch.uint8)
    survivor.broadcast(data, 1)
    assert [pickle.loads(bytes(part.tolist())) for part in data.split(sizes.tolist())] == [None, None]
