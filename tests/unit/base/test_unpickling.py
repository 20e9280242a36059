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


@pytest.mark.parametrize("dtype", [torch.bool, torch.int64, torch.float32, torch.complex64, torch.float8_e4m3fn])
@pytest.mark.parametrize("size", [0, 6])
def test_a_tensor_arrives_with_its_bits(dtype, size):
    tensor = torch.arange(size).to(dtype).reshape(-1, 2).T
    found = received(frozendict(tensor=tensor))["tensor"]
    assert (found.dtype, found.shape, found.stride()) == (dtype, tensor.shape, tensor.stride())
    assert found.untyped_storage().tolist() == tensor.untyped_storage().tolist()


class Storage:
    """Is pickled as a tensor's storage with these bytes."""

    def __init__(self, data):
        self.data = data

    def __reduce__(self):
        return torch.storage._load_from_bytes, (self.data,)


def test_a_storage_that_is_cut_short_or_names_a_function_is_refused():
    _, (data,) = torch.ones(2).untyped_storage().__reduce__()
    with pytest.raises(pickle.UnpicklingError, match="has 7 bytes"):
        received(Storage(data[:-1]))
    with pytest.raises(NotElastic, match="would be unpickled"):
        received(Storage(pickle.dumps(print)))


def test_other_functions_and_classes_are_refused_unless_the_script_allows_them():
    for value in (print, dcp.FileSystemWriter, Namespace(rate=1)):
        with pytest.raises(NotElastic, match="would be unpickled"):
            received(value)
    with torch.serialization.safe_globals([Namespace]):
        assert received(Namespace(rate=1)).rate == 1


class Echo(dist.ProcessGroup):
    """A group of one worker."""

    def all_gather_single(self, output, tensor, *_):
        return completed_work([output.copy_(tensor)])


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
