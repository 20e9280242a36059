"""Whatever reads a checkpoint notices a flipped bit, and makes no call that the checkpoint names."""

import os
import pickle
from argparse import Namespace
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from support.checkpoint_parts import slot, write

from elaswave.cli import export as command
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import export, folders, tensors
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.verified_reads import load_distributed, load_file

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

VALUES = torch.arange(100) + 0.5


class MakesFolder:
    def __reduce__(self):
        return os.makedirs, ("marker",)


class OpensFile:
    """Unlike `os`, the module of this call is not one that torch blocks."""

    def __reduce__(self):
        return open, ("marker", "w")


@pytest.fixture(autouse=True)
def _runs_no_code(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert not (tmp_path / "marker").exists()


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    for index in range(2):
        shard = slot(index, 2)
        shard.tensors["master"].copy_(VALUES[: shard.num_elements])
        write(tmp_path, index, 2, keep=2, shard=shard)
    return folders.path_of_step(tmp_path, 2)


def flip_a_value(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[content.index(VALUES[:4].numpy().tobytes())] ^= 1
    file.write_bytes(content)


@pytest.mark.parametrize("options", [[], ["--universal"], ["--transformers"]])
def test_no_export_writes_a_flipped_bit(options, checkpoint: Path):
    flip_a_value(checkpoint / "__0_0.distcp")
    for source in (checkpoint, checkpoint.parent):
        with pytest.raises(ConfigError, match=r"is damaged: __0_0\.distcp"):
            command.run([str(source), "exported", *options])
    assert not Path("exported").exists()


def test_a_worker_verifies_the_pieces_of_its_own_shard(checkpoint: Path):
    _, size, _ = tensors.read_table(checkpoint)["tensors"]["model.w"]
    piece = tensors.Piece(key="model.w", size=size, offset=1, tensor=torch.empty(2))
    tensors.read_into(checkpoint, [piece], verifies=True)
    assert torch.equal(piece.tensor, VALUES[1:3])
    flip_a_value(checkpoint / "__0_0.distcp")
    with pytest.raises(ConfigError, match="Bad CRC"):
        tensors.read_into(checkpoint, [piece], verifies=True)


@pytest.mark.parametrize("call", [MakesFolder(), OpensFile()])
def test_metadata_runs_no_code(call, checkpoint: Path):
    (checkpoint / folders.METADATA).write_bytes(pickle.dumps(call))
    assert "would be unpickled" in report_damage(checkpoint)
    for read in (
        lambda: tensors.read_table(checkpoint),
        lambda: command.run([str(checkpoint), "exported"]),
        lambda: load_distributed({}, checkpoint, no_dist=True),
    ):
        with pytest.raises(ConfigError, match="would be unpickled"):
            read()


def test_a_distributed_checkpoint_loads_as_with_torch_unless_it_is_damaged():
    plain = {"loader": b"state", "rate": np.float64(0.5), "seen": {1, 2}, "empty": b"", "betas": (0.9, 0.99)}
    dcp.save({"weight": VALUES, "optimizer": plain}, checkpoint_id="saved")
    state = {"weight": torch.zeros(100), "optimizer": dict.fromkeys(plain)}
    load_distributed(state, "saved", no_dist=True)
    assert torch.equal(state["weight"], VALUES)
    assert state["optimizer"] == plain
    flip_a_value(Path("saved/__0_0.distcp"))
    with pytest.raises(ConfigError, match="Bad CRC"):
        load_distributed(state, "saved", no_dist=True)


@pytest.mark.parametrize("call", [MakesFolder(), OpensFile()])
def test_stored_objects_run_no_code(call):
    dcp.save({"object": call}, checkpoint_id="saved")
    assert Path("saved", folders.METADATA).exists()
    with pytest.raises(ConfigError, match="cannot be read"):
        load_distributed({"object": None}, "saved", no_dist=True)
    torch.save({"object": call}, "saved.pt")
    with pytest.raises(ConfigError, match=r"cannot be read|would be unpickled"):
        load_file(Path("saved.pt"))


def test_a_file_is_verified_and_has_the_classes_that_the_script_allows():
    torch.save([VALUES, Namespace(rate=1)], path := Path("saved.pt"))
    with torch.serialization.safe_globals([Namespace]):
        assert load_file(path)[1] == Namespace(rate=1)
    flip_a_value(path)
    with pytest.raises(ConfigError, match="Bad CRC"):
        load_file(path)


def test_objects_in_a_checkpoint_of_deepspeed_are_refused_only_where_they_are_needed(tmp_path: Path):
    (tmp_path / "zero").mkdir()
    torch.save({"global_steps": 3, "args": Namespace(rate=1), "call": OpensFile()}, tmp_path / export.MODEL_FILE)
    assert export.model_states(tmp_path)["global_steps"] == 3
    torch.save({"param_groups": [{"lr": np.float64(0.5)}], "loss_scaler": OpensFile()}, export.OPTIMIZER_FILE)
    assert export.settings_of(tmp_path) == [{"lr": 0.5}]
    torch.save({"param_groups": [{"lr": OpensFile()}]}, export.OPTIMIZER_FILE)
    with pytest.raises(ConfigError, match="would be unpickled"):
        export.settings_of(tmp_path)
