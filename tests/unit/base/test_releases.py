"""pip accepts the releases that work, and what can't work is refused in one line before anything starts."""

import re
import subprocess
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
import torch
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from toolkits.catalog import TOOLKITS
from torch.distributed.fsdp import fully_shard

import elaswave as ew
from elaswave.base.releases import all_tested, release_of
from elaswave.cli import preflight
from elaswave.cli.main import main
from elaswave.errors import ConfigError

ROOT = Path(__file__).parents[3]
SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = SETTINGS["project"]
SHARDED = str(ROOT / "examples/sharded.py")


def install_torch(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "__version__", version)
    monkeypatch.setattr(metadata, "version", {"torch": version}.get)


def test_pip_accepts_the_releases_that_doctor_does_and_none_before_those_of_the_tests():
    pins = re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    versions = {**all_tested(), **{canonicalize_name(name): version for name, version in pins}}
    assert {name: versions[name] for name in all_tested()} == dict(all_tested())
    for extra in (PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()):
        for wanted in map(Requirement, extra):
            if version := versions.get(wanted.name):
                assert version in wanted.specifier, wanted
                bounds = {bound.operator: release_of(f"{bound.version}.0") for bound in wanted.specifier}
                major, minor = release_of(version)
                assert bounds.get(">=", bounds.get("==")) == (major, minor), wanted
                assert "<" not in bounds or (wanted.name in all_tested() and bounds["<"] == (major, minor + 1)), wanted


def test_all_files_name_the_same_python_and_torch():
    python = (ROOT / ".python-version").read_text().strip()
    assert all_tested()["python"].startswith(f"{python}.")
    assert PROJECT["requires-python"].startswith(f">={python},")
    assert SETTINGS["tool"]["ruff"]["target-version"] == "py" + python.replace(".", "")
    assert SETTINGS["tool"]["pyrefly"]["python-version"] == python
    paths = [ROOT / "Makefile", ROOT / "README.md", *ROOT.glob("docker/*"), *ROOT.glob("launch/**/*.*")]
    text = "".join(path.read_text() for path in paths)
    assert {*re.findall(r"(?i)python[ :=]?(3\.\d+)", text)} - {"3.13"} == {python}  # 3.13 is the rival's
    assert {*re.findall(r"torch==([\d.]+)", text)} == {all_tested()["torch"]}


def test_make_tells_how_to_get_python(tmp_path: Path):
    for name in ("Makefile", ".python-version", "pyproject.toml", "constraints.txt"):
        (ROOT / name).copy_into(tmp_path)
    done = subprocess.run(["make", "demo", "PYTHON=false"], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode
    assert "uv python install 3.15" in done.stderr
    assert not (tmp_path / ".venv").exists()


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


@pytest.mark.parametrize("version", ["2.15.1+cu130", "2.17.0a0+git1234", "3.0.0"])
def test_fully_shard_is_refused_before_a_run_exists(version: str, monkeypatch, tmp_path: Path, capsys):
    install_torch(version, monkeypatch)
    assert main(["run", f"--runs={tmp_path / 'runs'}", SHARDED]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert version in line
    assert "pip install 'torch>=2.16,<2.17'" in line
    assert not (tmp_path / "runs").exists()


def test_under_other_launchers_the_job_refuses_it(monkeypatch):
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        monkeypatch.setattr(torch, "__version__", "2.17.0")
        for shard in (job.mesh, lambda: fully_shard(torch.nn.Linear(2, 2))):
            with pytest.raises(ConfigError, match=r"needs 2\.16"):
                shard()


def test_scripts_that_need_no_sharded_engine_are_not_refused(monkeypatch, tmp_path: Path):
    unedited = tmp_path / "train.py"
    unedited.write_text("from torch.distributed.fsdp import fully_shard\n")
    install_torch("2.17.0", monkeypatch)
    preflight.check_torch([str(unedited)])
    preflight.check_torch([str(ROOT / "examples/plain.py")])
    install_torch("2.16.0a0+git1234", monkeypatch)
    preflight.check_torch([SHARDED])
