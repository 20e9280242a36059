"""What would change a result under a framework is refused, and what is exact passes."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from elaswave.errors import NotElastic
from elaswave.integrations.interface.evaluation.early_weights import adopt_weights_of_main, digest_of
from elaswave.integrations.interface.process_group import RankGroup
from elaswave.integrations.sharding.initial_weights import check_same_weights, repeat_broadcast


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


def model_of(seed):
    torch.manual_seed(seed)
    return nn.Linear(2, 2)


def test_a_late_process_gets_the_first_weights_of_rank_0_unless_it_has_loaded_others(tmp_path, monkeypatch):
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(tmp_path))
    adopt_weights_of_main(model_of(0), "sharded-0", 0, 2)  # rank 1 is late, so all tensors are written
    adopt_weights_of_main(model_of(1), "sharded-0", 1, 2)
    (folder,) = tmp_path.glob("*/model-sharded-0")
    for seed, restart, expected in [(7, "", 0), (1, "a", 0), (0, "a", 0), (7, "b", 7), (7, "b", 7)]:
        repeat_broadcast(model := model_of(seed), folder, restart)
        assert digest_of(model) == digest_of(model_of(expected))
    with pytest.raises(NotElastic, match="other weights on another rank"):
        repeat_broadcast(model_of(1), folder, "b")
