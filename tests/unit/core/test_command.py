"""Of a worker's command line counts what decides the result, and not where it runs."""

import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
from torch import nn

from elaswave.base.redaction import redacted
from elaswave.core.identity import argument_identity, command_identity, structure_digest
from elaswave.launch.command import Command


def test_arguments_are_told_by_name_or_number():
    words = ["a.txt", "--lr", "0.1", "--noise=-3", "-k", "-1", "depth=4", "--fast", "--tag", "x", "--tag", "y"]
    assert argument_identity(words) == {
        "argument 1": "a.txt",
        "argument --lr": "0.1",
        "argument --noise": "-3",
        "argument -k": "-1",
        "argument depth": "4",
        "argument --fast": "given",
        "argument --tag": "x y",
    }


@pytest.mark.parametrize(
    "word",
    [
        "--local-rank=3",
        "--master_port=5",
        "--quiet",
        "--api-key=abc",  # is shown to nobody
        "--training.seed=3",  # is told as a setting
        "--run.progress=false",
    ],
)
def test_what_belongs_to_a_place_or_is_told_elsewhere_does_not_count(word: str):
    assert argument_identity([word]) == {}


def test_settings_count_by_content_and_absolute_paths_not_at_all(tmp_path: Path):
    one, same, other = tmp_path / "one.yaml", tmp_path / "same.yaml", tmp_path / "other.yaml"
    one.write_text("lr: 1")
    same.write_text("lr: 1")
    other.write_text("lr: 2")
    files = [argument_identity(["--config", str(path)]) for path in (one, same, other)]
    assert files[0] == files[1] != files[2]
    assert argument_identity(["--scratch", str(tmp_path)]) == argument_identity(
        ["--scratch", "/local/node7/not-there-yet"]
    )
    assert argument_identity(["--model", "owner/small"]) != argument_identity(["--model", "owner/large"])


@pytest.mark.parametrize("name", ["results", "model.pt", "metrics.json", "log"])
def test_what_a_job_writes_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str):
    monkeypatch.chdir(tmp_path)
    before = argument_identity(["--output", name])
    Path(name).write_text("step 1")
    assert argument_identity(["--output", name]) == before
    Path(name).unlink()
    Path(name).mkdir()
    assert argument_identity(["--output", name]) == before


@pytest.fixture
def main(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Another main module, without arguments."""
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    monkeypatch.setattr(sys, "argv", ["x"])
    return module


def test_a_script_counts_by_what_it_does_wherever_it_lies(main: ModuleType, tmp_path: Path):
    def told(name: str, text: str) -> dict[str, str]:
        main.__file__ = str(tmp_path / name)
        (tmp_path / name).write_text(text)
        return command_identity({})

    assert told("a.py", "rate = 1") == told("b.py", "# a comment\nrate  =  1\n") != told("a.py", "rate = 2")
    assert told("a.py", "rate = ") != told("a.py", "rate = (")


def test_a_process_without_a_script_tells_nothing(main: ModuleType):
    assert command_identity({}) == {}


def test_the_user_may_excuse_arguments_and_the_script(main: ModuleType, monkeypatch: pytest.MonkeyPatch):
    main.__file__ = __file__
    monkeypatch.setattr(sys, "argv", ["x", "--shard", "3", "--lr", "1"])
    assert command_identity({"ELASWAVE_MAY_DIFFER": "--shard, script"}) == {"argument --lr": "1"}


@pytest.mark.parametrize("line", ["hub.token=abc", "++token=abc", "--db.password abc", "--logger.API-Key.value=abc"])
def test_a_secret_with_a_dotted_name_is_neither_sent_nor_shown(line):
    assert argument_identity(line.split()) == {}
    assert redacted(line.split()) == line.replace("abc", "SECRET").split()


@pytest.mark.parametrize(
    "line",
    [
        "--hub_token hidden",
        "--hftoken=hidden",
        "--accessKey hidden=more",
        "db.passwd=hidden",
        "--db postgres://me:hidden@host/data",
        "https://host/data?a=1&X-Amz-Signature=hidden",
        '--options {"api_key":"hidden"}',
        f"-t hf_hidden{'a' * 20}",
        "--login hidden-in-a-variable",
    ],
)
def test_a_command_shows_no_secret_and_sends_none(line, monkeypatch):
    monkeypatch.setenv("WANDB_API_KEY", "hidden-in-a-variable")
    assert "hidden" not in str(Command(program=["run"], rest=line.split()))
    assert "hidden" not in str(argument_identity(line.split()))


def test_a_shell_gets_the_words_of_a_command_or_runs_nothing():
    rest = ["my $(file)", "--max_tokens", "5", "--hub_token=a b", "--password", "c'd", ""]
    line = str(Command(program=["printf", "%s|"], rest=rest))
    secrets = {"SECRET_HUB_TOKEN": "a b", "SECRET_PASSWORD": "c'd"}
    assert subprocess.check_output(line, shell=True, env=secrets, text=True, timeout=60).split("|")[:-1] == rest
    assert not subprocess.run(line, shell=True, env={}, capture_output=True, timeout=60, check=False).stdout


def test_a_structure_has_the_kinds_and_options_of_modules_but_no_wrappers():
    def digest(*modules: nn.Module) -> str:
        return structure_digest([nn.Sequential(nn.Linear(2, 2), *modules)])

    assert len({digest(nn.Tanh()), digest(nn.ReLU()), digest(nn.Dropout(0.1)), digest(nn.Dropout(0.2))}) == 4
    assert digest(nn.Sequential(nn.Tanh())) == digest(nn.Tanh())
