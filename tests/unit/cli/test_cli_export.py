"""`elaswave export` gives the parameters of a checkpoint to other programs."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from support.checkpoint_parts import write_metadata

from elaswave.cli.main import main
from elaswave.config import from_mapping
from elaswave.run.run_folder import write_config
from elaswave.state.checkpoint import folders, kept_file, tensors
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, Manifest

SHAPES = {"stack.0.weight": (3, 4), "scale": ()}
SPANS = [("stack.0.weight", 0, 12), ("scale", 12, 13)]


@pytest.fixture
def run_folder(tmp_path: Path) -> Path:
    """A run with one checkpoint, written by two workers."""
    folder = folders.path_of_step(tmp_path / folders.SUBFOLDER, 5)
    folder.mkdir(parents=True)
    for part, (start, stop) in enumerate([(0, 7), (7, 13)]):
        values = {"master": torch.arange(start, stop).float(), "exp_avg": torch.zeros(stop - start)}
        tensors.write_part(folder, part, list(tensors.pieces(SPANS, [(start, stop)], values)))
    write_metadata(folder, 2)
    whole = Manifest(step=5, digest="ab", num_parts=2, scalars={}, shapes=SHAPES, config={}, corpus="", versions={})
    folders.write_file(folder / MANIFEST_FILE, whole.to_json())
    return tmp_path


def test_parameters_come_by_name_and_in_their_shape(run_folder: Path, capsys: pytest.CaptureFixture[str]):
    target = run_folder / "model.safetensors"
    assert main(["export", str(run_folder), str(target)]) == 0
    assert "2 tensors of step 5" in capsys.readouterr().out
    with safe_open(target, "pt") as file:
        assert set(file.keys()) == set(SHAPES)
        assert torch.equal(file.get_tensor("stack.0.weight"), torch.arange(12.0).reshape(3, 4))
        assert file.get_tensor("scale").item() == 12.0
        assert file.metadata()["step"] == "5"
    assert [path.name for path in run_folder.glob(".*")] == []


def test_what_cannot_be_is_one_clear_line(run_folder: Path, capsys: pytest.CaptureFixture[str]):
    assert main(["export", "/nowhere", "x"]) == 2
    assert main(["export", str(run_folder), "/nowhere/x.safetensors"]) == 2
    next(run_folder.rglob("__1_*")).write_bytes(b"")
    assert main(["export", str(run_folder), str(run_folder / "x")]) == 2
    (run_folder / "my.toml").touch()
    assert main(["export", str(run_folder / "my.toml"), "x"]) == 2
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 4
    assert not any("checkpoint.resume" in line for line in lines)
    assert "no such folder" in lines[0]
    assert "/nowhere/x.safetensors" in lines[1]
    assert "cannot be read" in lines[2]
    assert "my.toml': is a file; name the folder of a checkpoint or of a run" in lines[3]


def test_a_run_knows_where_else_its_checkpoints_are(run_folder: Path, tmp_path: Path):
    place = tmp_path / "saved"
    (run_folder / folders.SUBFOLDER).rename(place)
    write_config(run_folder, {"checkpoint": {"folder": str(place)}})
    target = str(tmp_path / "model.safetensors")
    assert main(["export", str(run_folder), target]) == 2, "they are of another run"
    file = folders.path_of_step(place, 5) / MANIFEST_FILE
    file.write_text(file.read_text().replace('"run": ""', f'"run": "{run_folder.name}"'))
    assert main(["export", str(run_folder), target]) == 0
    assert not (run_folder / "x").exists()


def save_loop(folder: Path, step: int, **values: torch.Tensor) -> str:
    """Save the checkpoint of a loop whose one module has the parameter `weight`, and other values as buffers."""
    shapes = {"0.weight": tuple(values["weight"].shape)}
    manifest = Manifest(
        step=step, digest="ab", num_parts=0, scalars={}, shapes=shapes, config={}, corpus="", versions={}
    )
    config = from_mapping({}).model_dump(mode="json")
    path = folders.path_of_step(folder, step)
    kept_file.write({"kept": [values]}, replace(manifest, config=config), path)
    return str(path)


def test_a_mean_has_the_dtype_and_the_last_counters(tmp_path: Path):
    saved = [
        save_loop(tmp_path, n, weight=torch.full((2,), n * 1.0), mean=torch.full((2,), n / 8), count=torch.tensor(n))
        for n in (1, 2, 6)
    ]
    assert main(["export", *saved, str(tmp_path / "mean"), "--average", "--dtype", "float16"]) == 0
    expected = {"weight": torch.full((2,), 3.0).half(), "mean": torch.full((2,), 3 / 8), "count": torch.tensor(6)}
    torch.testing.assert_close(load_file(tmp_path / "mean"), expected, rtol=0, atol=0)


def test_what_has_no_mean_or_no_such_dtype_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    one, other = (save_loop(tmp_path, n, weight=torch.full((n,), 1e6)) for n in (1, 2))
    out = str(tmp_path / "out")
    for words, told in [
        ([one, other, out], "add --average"),
        ([one, other, "--average"], "at least two"),
        ([one, one, other, "--average"], "name the output last"),
        ([one, other, out, "--average"], "weight is (1,) in"),
        ([one, out, "--dtype", "float16"], "use bfloat16"),
        ([one, out, "--dtype", "float16", "--universal"], "only for weights"),
    ]:
        assert main(["export", *words]) == 2
        assert told in capsys.readouterr().err
