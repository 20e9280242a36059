"""pip accepts the releases that work, and what can't work is refused in one line before anything starts."""

import re
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
import torch
from packaging.specifiers import SpecifierSet
from toolkits.catalog import TOOLKITS
from torch.distributed.fsdp import fully_shard

import elaswave as ew
from elaswave.base.releases import PYTHON, TORCH, all_tested
from elaswave.cli import preflight
from elaswave.cli.main import main
from elaswave.errors import ConfigError

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
SHARDED = str(ROOT / "examples/sharded.py")


def install_torch(version: str, monkeypatch: pytest.MonkeyPatch, transformers: str = "5.27.1") -> None:
    monkeypatch.setattr(torch, "__version__", version)
    monkeypatch.setattr(metadata, "version", {"torch": version, "transformers": transformers}.get)


def test_pip_accepts_the_releases_that_doctor_does():
    assert TORCH.requirement("torch") in PROJECT["dependencies"]
    assert SpecifierSet(PROJECT["requires-python"]) == SpecifierSet(PYTHON.requirement(""))
    for package in ("transformers", "accelerate", "lightning", "trl", "peft"):
        assert all_tested()[package].requirement(package) in PROJECT["optional-dependencies"][package]
    assert all_tested()["transformers"].requirement("transformers") in PROJECT["optional-dependencies"]["hf"]


def test_no_install_command_asks_an_index_for_elaswave_or_names_an_unknown_extra():
    """The project isn't published, so that name would fail, or fetch a stranger's package."""
    folders = ("elaswave", "docs", "examples", "configs", "launch", "docker")
    paths = [*ROOT.glob("*.md"), *(path for folder in folders for path in (ROOT / folder).rglob("*"))]
    for path in paths:
        if path.is_file() and path.suffix not in (".pyc", ".so"):
            text = path.read_text(errors="replace")
            assert not re.findall(r"\belaswave\[|pip3? install\s+(?:-\S+\s+)*['\"]?elaswave(?![\w/-])", text), path
            for quote, extras in re.findall(r"pip install (?:-\S+ )*(\S?)\.\[([\w,]+)\]", text):
                assert quote, f"{path}: zsh takes brackets for a pattern"
                assert {*extras.split(",")} <= PROJECT["optional-dependencies"].keys(), path


def test_the_manual_lists_exactly_the_toolkits_and_releases_that_are_run():
    table = (ROOT / "docs/transformers.md").read_text().partition("\n| toolkit | release |")[2].partition("\n\n")[0]
    listed = re.findall(r"^\| (.+?) \| (.+?) \|", table, re.MULTILINE)
    assert listed == [(toolkit.name, toolkit.release) for toolkit in TOOLKITS]


@pytest.mark.parametrize("version", ["2.7.0", "2.12.1+cu130", "2.17.0a0+git1234", "3.0.0"])
def test_fully_shard_is_refused_before_a_run_exists(version: str, monkeypatch, tmp_path: Path, capsys):
    install_torch(version, monkeypatch)
    assert main(["run", f"--runs={tmp_path / 'runs'}", SHARDED]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert version in line
    assert "pip install 'torch>=2.13,<2.17'" in line
    assert not (tmp_path / "runs").exists()


def test_under_other_launchers_the_job_refuses_it(monkeypatch):
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        monkeypatch.setattr(torch, "__version__", "2.12.1")
        for shard in (job.mesh, lambda: fully_shard(torch.nn.Linear(2, 2))):
            with pytest.raises(ConfigError, match=r"needs 2\.13 to 2\.16"):
                shard()


def test_a_transformers_that_fails_with_the_oldest_torch_is_refused(monkeypatch):
    script = [str(ROOT / "tests/support/scripts/transformers_script.py")]
    for torch_version, version in (("2.7.1", "5.25.0"), ("2.8.0", "5.20.0")):
        install_torch(torch_version, monkeypatch, version)
        preflight.check_torch(script)
    install_torch("2.7.1", monkeypatch, "5.24.1")
    preflight.check_torch([str(ROOT / "examples/plain.py")])
    with pytest.raises(ConfigError, match=r"install transformers 5\.25"):
        preflight.check_torch(script)


def test_scripts_that_need_no_sharded_engine_are_not_refused(monkeypatch, tmp_path: Path):
    unedited = tmp_path / "train.py"
    unedited.write_text("from torch.distributed.fsdp import fully_shard\n")
    install_torch("2.7.0", monkeypatch)
    preflight.check_torch([str(unedited)])
    preflight.check_torch([str(ROOT / "examples/plain.py")])
    install_torch("2.13.0a0+git1234", monkeypatch)
    preflight.check_torch([SHARDED])
