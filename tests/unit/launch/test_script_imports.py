"""What is read from scripts before they run."""

import sys
from pathlib import Path

import pytest

from elaswave.base.releases import MODEL_IMPORTS
from elaswave.launch.agent import started_script
from elaswave.launch.agent.started_script import UNKNOWN_VARIABLE, ScriptImports, StartedScript


def read(folder: Path, text: str) -> ScriptImports:
    (folder / "train.py").write_text(text)
    return StartedScript([str(folder / "train.py")]).imports


def test_installed_modules_in_order(tmp_path: Path):
    text = "import os, json\nimport torch.nn as nn\nfrom numpy import array, linalg\nimport elaswave\nimport missing\n"
    assert read(tmp_path, text) == ScriptImports(("torch.nn", "numpy.array", "numpy.linalg"), uses_elaswave=True)


@pytest.mark.parametrize(
    ("required", "is_ahead"),
    [("pytorch-lightning>=2", False), ("lightning-utilities", True), ("lightning; extra == 'all'", True)],
)
def test_a_toolkit_of_lightning_is_not_imported_ahead(required, is_ahead, tmp_path: Path, monkeypatch):
    (records := tmp_path / "site-packages/kit_tools-1.dist-info").mkdir(parents=True)
    (records / "METADATA").write_text(f"Name: kit-tools\nRequires-Dist: {required}\n")
    (records / "RECORD").write_text("kit/__init__.py,,\n")
    (records.parent / "kit").mkdir()
    (records.parent / "kit/__init__.py").touch()
    monkeypatch.setattr(sys, "path", [sys.path[0], str(records.parent), *sys.path[1:]])
    monkeypatch.setattr(started_script, "_packages_of_each_worker", started_script._packages_of_each_worker.__wrapped__)
    assert read(tmp_path, "import kit").modules == ("kit",) * is_ahead


@pytest.mark.parametrize(
    ("settings", "found"),
    [
        ("--checkpoint.save_last=false", ()),
        ("--checkpoint.keep=2", ("elaswave.state.checkpoint.tensors",)),
        ("--checkpoint.every_steps=5", ("elaswave.state.checkpoint.tensors",)),
        ("--training.activation_checkpointing=true --checkpoint.save_last=false", ("torch._dynamo",)),
        ("--checkpoint.save_last=false --model.name=mine:Model", (started_script.SANDBOX_ENTRY,)),
        ("--checkpoint.save_last=false --run.progress=true", (started_script.PROGRESS,)),
        ("--checkpoint.save_last=false --model.name=transformers --model.path=x", MODEL_IMPORTS["transformers"]),
        ("--wrong.setting=1", ()),
    ],
)
def test_what_the_trainer_needs_for_its_settings(tmp_path: Path, settings: str, found: tuple[str, ...]):
    (tmp_path / "config.toml").write_text("run.progress = false")
    words = ["-m", "elaswave.train", "--config", str(tmp_path / "config.toml"), *settings.split()]
    assert StartedScript(words).imports.modules == found


@pytest.mark.parametrize(
    ("text", "early"),
    [
        ("import torch\nmodel = torch.compile(model)", True),
        ("import torch\nfrom torch.utils import data, checkpoint", True),
        ("from torch.utils.checkpoint import checkpoint", True),
        ("from torch.nn.parallel import DistributedDataParallel", True),
        ("import torch\nre.compile('')", False),
        ("import torch\nos.environ['TORCH_LOGS'] = 'dynamo'\ntorch.compile(model)", False),
    ],
)
def test_the_compiler_is_imported_early_for_scripts_that_use_it(tmp_path: Path, text: str, early: bool):
    assert ("torch._dynamo" in read(tmp_path, text).modules) == early


def test_packages_that_read_their_rank_are_left_to_the_workers(tmp_path: Path):
    assert read(tmp_path, "import torch\nimport lightning\nfrom lightning.fabric import Fabric").modules == ("torch",)


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("os.environ['OMP_NUM_THREADS'] = '2'", {"OMP_NUM_THREADS"}),
        ("environ.setdefault('A', '1')", {"A"}),
        ("os.putenv('A', '1'); del os.environ['B']", {"A", "B"}),
        ("os.environ.update(settings)", {UNKNOWN_VARIABLE}),
        ("for name in names: os.environ[name] = ''", {UNKNOWN_VARIABLE}),
        ("load_dotenv()", {UNKNOWN_VARIABLE}),
        ("rank = int(os.environ['RANK'])", set()),
        ("cache = {}; cache.update(a=1); cache.pop('A')", set()),
    ],
)
def test_variables_that_are_set_before_torch(tmp_path: Path, line: str, names: set[str]):
    assert read(tmp_path, f"import os\n{line}\nimport torch").variables == names
    assert read(tmp_path, f"import os\nimport torch\n{line}").variables == set()


def test_what_comes_behind_a_change_is_left_to_the_workers(tmp_path: Path):
    assert read(tmp_path, "import torch\nos.environ['A'] = '1'\nimport numpy").modules == ("torch",)
    assert read(tmp_path, "import torch\nsys.path.insert(0, '..')\nimport numpy") == ScriptImports(("torch",))


def test_functions_count_when_torch_is_imported_in_one(tmp_path: Path):
    function = "def main():\n    os.environ['A'] = '1'\n    import torch\n"
    assert read(tmp_path, function).variables == {"A"}
    assert read(tmp_path, "import torch\n" + function).variables == set()


def test_own_modules_are_followed(tmp_path: Path):
    package = tmp_path / "own"
    package.mkdir()
    (package / "__init__.py").write_text("from . import setting\nfrom .deep import model")
    (package / "setting.py").write_text("os.environ['A'] = '1'")
    (package / "deep.py").write_text("import numpy")
    assert read(tmp_path, "from own import setting\nimport torch") == ScriptImports((), frozenset({"A"}))


def test_modules_as_programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("try:\n    import torch\nexcept ImportError:\n    pass\n")
    assert StartedScript(["-m", "train"]).imports.modules == ("torch",)
    assert StartedScript(["-m", "torch.distributed.run"]).imports.modules == ()


def test_a_program_in_a_folder_that_is_no_regular_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "train.py").write_text("import elaswave as ew\nimport torch\n")
    found = StartedScript(["-m", "own.train"]).imports
    assert found == ScriptImports(("torch",), uses_elaswave=True)


@pytest.mark.parametrize("text", ["def broken(:", "\ufeffimport torch", ""])
def test_any_text_can_be_read(tmp_path: Path, text: str):
    assert read(tmp_path, text).variables == set()
    assert StartedScript([str(tmp_path / "none.py")]).imports == ScriptImports()
