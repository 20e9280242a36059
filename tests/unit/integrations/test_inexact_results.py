"""What would change a result under a framework is refused, and what is exact passes."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from elaswave.errors import NotElastic
from elaswave.integrations.interface.process_group import RankGroup
from elaswave.integrations.sharding.initial_weights import check_same_weights


def gathered(output_rows):
    """Return what rank 0 gets from `all_gather`, if it has one row and rank 1 has three."""
    parts = [torch.zeros(1), torch.arange(3.0)]
    collectives = SimpleNamespace(collect=lambda *_, **__: parts)
    world = SimpleNamespace(size=2, job_size=2, loop=None, imitated=None, collectives=collectives)
    outputs = [*map(torch.empty, output_rows)]
    RankGroup(world, lambda: None).allgather([outputs], parts[:1])
    return [output.tolist() for output in outputs]


def test_a_gather_of_uneven_parts_cuts_no_rows(monkeypatch):
    monkeypatch.setattr("elaswave.integrations.interface.process_group.asking_parallelism", str)
    assert gathered([1, 3]) == [[0], [0, 1, 2]]
    with pytest.raises(NotElastic, match="parts of different sizes"):
        gathered([1, 1])


def test_a_sharded_model_whose_weights_differ_between_nodes_is_refused(tmp_path):
    digest_file = tmp_path / "collectives/sharded-0"
    model = nn.Linear(2, 2)
    for _ in range(2):
        check_same_weights(model, digest_file)
    with pytest.raises(NotElastic, match="other weights on another rank"):
        check_same_weights(nn.Linear(2, 2), digest_file)
