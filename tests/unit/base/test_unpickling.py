"""What torch pickles between workers may hold values and a checkpoint's plans, but no call of the sender's choice."""

import io
import pickle
from argparse import Namespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import _wrap_exception
from torch.distributed.checkpoint.default_planner import create_default_local_save_plan

from elaswave.base.unpickling import RestrictedUnpickler
from elaswave.communicator.process_group import completed_work
from elaswave.engines.sharded.fsdp.default_group import make_group
from elaswave.errors import NotElastic


def received(value):
    return RestrictedUnpickler(io.BytesIO(pickle.dumps(value))).load()


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_values_plans_and_errors_arrive(tmp_path):
    state = {"weight": torch.ones(1, dtype=torch.bfloat16), "step": np.ones(1)}
    for value in (state, create_default_local_save_plan(state, True), dcp.save(state, checkpoint_id=tmp_path)):
        assert received(value) == value
    with pytest.raises(FileNotFoundError) as caught:
        (tmp_path / "missing").read_text()
    assert "missing" in str(received(dcp.CheckpointException("write", {0: _wrap_exception(caught.value)})))


def test_other_functions_and_classes_are_refused_unless_the_script_allows_them():
    for value in (print, dcp.FileSystemWriter, Namespace(rate=1)):
        with pytest.raises(NotElastic, match="would be unpickled"):
            received(value)
    with torch.serialization.safe_globals([Namespace]):
        assert received(Namespace(rate=1)).rate == 1


class Echo(dist.ProcessGroup):
    """A group of one worker."""

    def allgather(self, outputs, inputs, *_):
        outputs[0][0].copy_(inputs[0])
        return completed_work(outputs[0])


def test_the_group_of_a_sharded_job_unpickles_no_more(monkeypatch):
    monkeypatch.setattr(dist.distributed_c10d, "_unpickler", pickle.Unpickler)
    make_group(Echo(0, 1))
    try:
        dist.all_gather_object(gathered := [None], {"loss": 1.5})
        assert gathered == [{"loss": 1.5}]
        with pytest.raises(NotElastic, match="would be unpickled"):
            dist.all_gather_object(gathered, print)
    finally:
        dist.destroy_process_group()
