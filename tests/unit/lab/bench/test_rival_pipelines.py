"""The rivals' stages are the model of all contenders, and DeepSpeed restarts from a checkpoint that is complete."""

from itertools import islice
from unittest.mock import Mock

import pytest
import torch

from elaswave.config import from_mapping
from elaswave.errors import BenchError
from elaswave.lab.bench import train
from elaswave.lab.bench.workloads.pipelines import StageLayers
from elaswave.lab.bench.workloads.workload import Workload


def config_of(stages, **model):
    model = {"layers": 4, "width": 32, "heads": 2, "sequence_length": 8, **model}
    return from_mapping({"model": model, "parallelism": {"stages": stages}})


@pytest.mark.parametrize("stages", [2, 3, 4])
def test_stages_compute_the_whole_model_with_its_dropout(stages):
    whole = Workload(config_of(stages))
    workload = Workload(config_of(stages), builds_model=False)
    assert not hasattr(workload, "model"), "the other stages' layers would count as the rival's memory"
    pipeline = torch.nn.Sequential(*(StageLayers(workload, stage) for stage in range(stages)))
    for stage in pipeline:
        stage.begin_step(5, [1, 3])
    for micro_batch in (1, 3):
        inputs, targets = workload.batch(5, micro_batch)
        assert torch.equal(workload.mean_loss(pipeline(inputs), targets), whole.loss(whole.model, 5, micro_batch))


def test_a_weight_that_stages_share_is_refused():
    with pytest.raises(BenchError, match=r"stages share embedding\.token\.weight"):
        StageLayers(Workload(config_of(2, tied=True), builds_model=False), 1)


@pytest.mark.parametrize("every_steps", [1, 4])
def test_deepspeed_never_writes_into_its_latest_checkpoint(tmp_path, every_steps):
    options = {"config": config_of(2).model_dump(mode="json"), "folder": tmp_path, "every_steps": every_steps}
    worker = train.Worker({**options, "rank": 0, "builds_model": False})
    latest = tmp_path / train.CHECKPOINTS / "latest"
    latest.parent.mkdir()

    def save_checkpoint(folder, tag, save_latest):
        assert not save_latest
        assert not latest.exists() or latest.read_text() != tag

    engine = Mock(global_steps=0, save_checkpoint=Mock(side_effect=save_checkpoint))
    assert [*islice(train._deepspeed_steps(worker, engine), 13)] == [*range(1, 14)]
    assert engine.save_checkpoint.call_count == 12 // every_steps
    assert latest.read_text() == engine.save_checkpoint.call_args.kwargs["tag"]
    engine.load_checkpoint.assert_not_called()
    engine.global_steps = 12
    assert next(train._deepspeed_steps(worker, engine)) == 13
    engine.load_checkpoint.assert_called_once_with(str(latest.parent))
