"""What torch pickles between workers may hold values and a checkpoint's plans, but no call of the sender's choice."""

import io
import pickle
from argparse import Namespace

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import _wrap_exception
from torch.distributed.checkpoint.default_planner import create_default_local_save_plan

from elaswave.errors import NotElastic
from elaswave.integrations.interface.peer_objects import PeerUnpickler


def received(value):
    return PeerUnpickler(io.BytesIO(pickle.dumps(value))).load()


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
