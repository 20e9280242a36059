"""A task switches by the number of the step alone: what a step reads needs no memory of what was read before."""

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from elaswave.config import Config
from elaswave.engines.pipeline.data.dataset import TaskSequence, TokenDataset, build_dataset, tasks_in
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.data.torch_dataset import as_indexed_dataset
from elaswave.errors import ConfigError

TASKS = {"source": "digits", "switches": ({"step": 4, "source": "clusters"}, {"step": 9, "source": "permuted digits"})}


def config(**data):
    return Config.model_validate(
        {
            "model": {"name": "perceptron", "sequence_length": 64},
            "data": {**TASKS, **data},
            "training": {"steps": 12, "train_batch_size": 8, "micro_batch_size": 4},
        }
    )


def tokens(start: int, count: int, length: int = 4) -> TokenDataset:
    return TokenDataset(np.arange(start, start + count * length + 1, dtype=np.uint16), length, 1 << 16)


def test_samples_of_all_tasks_are_concatenated():
    data = TaskSequence([(1, tokens(0, 5)), (7, tokens(1000, 3))])
    assert len(data) == 8
    assert data.sample(4)[0] == 16
    assert data.sample(5)[0] == 1000
    assert {step: (part.start, part.size) for step, (part,) in tasks_in(data).items()} == {1: (0, 5), 7: (5, 3)}
    assert data.identity() != TaskSequence([(1, tokens(0, 5)), (8, tokens(1000, 3))]).identity()
    assert not hasattr(data, "inputs_and_targets")


def test_each_task_begins_with_its_data_from_the_start():
    pytest.importorskip("sklearn")
    switched, alone = config(), config(source="clusters", switches=())
    data = build_dataset(switched)
    ours, theirs = MicroBatches(switched, data), MicroBatches(alone, build_dataset(alone))
    first = MicroBatches(switched, build_dataset(config(switches=())))
    assert set(ours.ids(3, 1)) <= set(range(1797))
    assert ours.ids(4, 1) == tuple(1797 + index for index in theirs.ids(1, 1))
    assert ours.ids(9, 0) == tuple(2 * 1797 + index for index in theirs.ids(1, 0))
    for found, expected in zip(ours.batch(ours.ids(2, 1)), first.batch(ours.ids(2, 1)), strict=True):
        assert torch.equal(found, expected)


def test_later_tasks_are_not_the_first():
    pytest.importorskip("sklearn")
    data = build_dataset(config())
    digit, permuted = data.sample(0), data.sample(2 * 1797)
    assert not torch.equal(digit, permuted)
    assert digit[64] == permuted[64]
    assert digit[:64].sort().values.tolist() == permuted[:64].sort().values.tolist()
    assert build_dataset(config()).identity() == data.identity()
    other = build_dataset(config(switches=({"step": 2, "source": "clusters"}, TASKS["switches"][1])))
    assert other.identity() != data.identity()


def test_tasks_of_other_samples_are_refused():
    with pytest.raises(ConfigError, match=r"has samples|its samples are") as caught:
        TaskSequence([(1, tokens(0, 5)), (3, tokens(0, 5, length=6))])
    assert caught.value.key == "data.switches.0.source"
    pytest.importorskip("sklearn")
    with pytest.raises(ConfigError, match="split differently") as caught:
        build_dataset(config(switches=({"step": 4, "source": "stdlib"},)))
    assert caught.value.key == "data.switches.0.source"


def test_clusters_are_for_models_of_their_size_and_need_scikit_learn(monkeypatch):
    with pytest.raises(ConfigError, match="pixels"):
        build_dataset(Config.model_validate({"model": {"name": "mixer"}, "data": {"source": "clusters"}}))
    monkeypatch.setitem(__import__("sys").modules, "sklearn.datasets", None)
    with pytest.raises(ConfigError, match="pip install scikit-learn"):
        build_dataset(config(source="clusters", switches=()))


def test_tasks_may_be_data_sets_of_torch_but_no_streams():
    first, later = (TensorDataset(torch.ones(8, 2) * value, torch.arange(8)) for value in (1, 2))
    data = TaskSequence([(1, as_indexed_dataset(first, 8)), (4, as_indexed_dataset(later, 8))])
    source = MicroBatches(config(), data)
    assert (source.batch(source.ids(3, 1))[0] == 1).all()
    assert (source.batch(source.ids(4, 0))[0] == 2).all()
    with pytest.raises(ConfigError, match="a stream has no end"):
        TaskSequence([(1, as_indexed_dataset(first, 8)), (4, as_indexed_dataset(iter(later), 8))])
    with pytest.raises(ConfigError, match="split differently"):
        TaskSequence([(1, as_indexed_dataset(first, 8)), (4, tokens(0, 5))])
