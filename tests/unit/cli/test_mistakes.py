"""Mistakes on the command line: one line with subject, cause and remedy, and status 2, before any process starts."""

import contextlib
import os
import re
import socket
from pathlib import Path

import pytest

from elaswave.cli.arguments import Parser
from elaswave.cli.main import COMMANDS, main

SCENARIO = '[[fault]]\nwhat = "kill"\nranks = [1]\nstep = 3\n'


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with a good file of each kind."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("folder").mkdir()
    Path("package").mkdir()
    Path("package/__init__.py").write_text("raise AssertionError('was imported')")
    files = {
        "my.toml": "[training]\nsteps = 9\n",
        "kill.toml": SCENARIO,
        "empty.toml": "# nothing\n",
        "plural.toml": "[[faults]]\nwhat = 'kill'\n",
        "single.toml": "[fault]\nwhat = 'kill'\n",
        "bare.toml": "what = 'kill'\n",
        "traces.toml": "[traces]\nfile = 'a.txt'\n",
        "type.toml": "[[fault]]\ntype = 'kill'\n",
        "zero.toml": "",
        "train.py": "import elaswave",
        "a.txt": "text",
    }
    for name, text in files.items():
        Path(name).write_text(text)


def status_of(words: str) -> int:
    try:
        return main(words.split())
    except SystemExit as end:
        return end.code  # type: ignore[return-value]


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("run --spares -1 train.py", "--spares = -1: give 0"),
        ("run --port 99999999 train.py", "--port = 99999999: give a number from 1 to 65535"),
        ("run --runs a.txt train.py", "--runs = 'a.txt': no run folder can be made there (File exists); choose"),
        ("run folder", "SCRIPT = 'folder': is a folder"),
        ("run nothere.py", "SCRIPT = 'nothere.py': no such file"),
        ("run -m nothere", "-m = 'nothere': there is no such module"),
        ("run -m package.nothere", "-m = 'package.nothere': there is no such module"),
        ("run --faults folder train.py", "--faults = 'folder': is a folder"),
        ("run --faults my.toml train.py", "--faults = 'my.toml': is a config, not a scenario"),
        ("run --faults plural.toml train.py", "plural.toml: faults = [{'what': 'kill'}]: did you mean [[fault]]?"),
        ("run --faults single.toml train.py", "did you mean [[fault]]?"),
        ("run --faults bare.toml train.py", "bare.toml: what = 'kill': did you mean [[fault]]?"),
        ("run --faults traces.toml train.py", "did you mean [trace]?"),
        ("run --faults type.toml train.py", "fault.0.type = 'kill': unknown key; did you mean what?"),
        ("run --faults empty.toml train.py", "--faults = 'empty.toml': is empty"),
        ("run --worker 2 train.py", "--workers in place of --worker?"),
        ("run --wrokers 2 train.py", "--workers in place of --wrokers"),
        ("report --refrence x", "did you mean --reference in place of --refrence?"),
        ("launch my.toml --workers two", "--workers: invalid int value: 'two'; see: elaswave launch --help"),
        ("launch my.toml", "required: --workers; see: elaswave launch --help"),
        ("launch my.toml --worker 2", "required: --workers; did you mean --workers in place of --worker?"),
        ("launch my.toml --workers=2 --fault=f.toml", "'--fault': did you mean --faults in place of --fault?"),
        ("launch my.toml --workers 2 --steps 3", "'--steps': did you mean --training.steps in place of --steps?"),
        ("launch my.toml --workers 2 --training.stepz 3", "unknown key; did you mean training.steps?"),
        ("launch my.toml --workers 2 --training.steps", "--training.steps = '': needs a value"),
        ("launch my.toml --workers 0", "--workers = 0: give at least 1"),
        ("launch my.toml --workers 2 --spares -1", "--spares = -1: give 0"),
        ("launch my.toml --workers 2 --hosts 0", "--hosts: give at least 2 in place of 0"),
        ("launch my.toml --workers 2 --hosts 3", "--hosts = 3: give at most 2"),
        ("launch my.toml --workers 2 --agents 0", "--agents = 0: give 1 to 2"),
        ("launch my.toml --workers 2 --agents 3", "--agents = 3: give 1 to 2"),
        ("launch my.toml --workers 2 --port 80000", "--port = 80000: give a number from 1 to 65535"),
        ("launch my.toml --workers 2 --model.base none.safetensors", "model.base = 'none.safetensors': no such file"),
        ("launch my.toml --workers 2 --model.name gtp", "model.name = 'gtp': did you mean gpt?"),
        ("launch my.toml --workers 2 --optimizer.name adam", "optimizer.name = 'adam': did you mean adamw?"),
        ("launch my.toml --workers 2 --parallelism.stages 9", "stages = 9: the model has 6 layers; use at most 6"),
        ("launch my.toml --workers 2 --training.device warp", "training.device = 'warp': torch"),
        (
            "launch my.toml --workers 2 --training.device cpu --elasticity.collectives nccl",
            "elasticity.collectives = 'nccl'",
        ),
        ("launch my.toml --workers 2 --checkpoint.resume none", "checkpoint.resume = 'none': no such folder"),
        ("launch my.toml --workers 2 --data.path .", "'stdlib' reads no files; set data.source to 'text' for texts"),
        ("launch my.toml --workers 2 --data.source text --data.path none", "data.path = 'none': no such"),
        ("launch my.toml --workers 2 --data.source text --data.path a.txt", "data.path = 'a.txt': has 4 tokens"),
        (
            "launch my.toml --workers 2 --data.source tokens --data.path a.txt",
            "cannot be read as tokens: it looks like text",
        ),
        ("launch my.toml --workers 2 --faults none", "--faults = 'none': no such file"),
        ("launch my.toml --workers 2 --deepspeed none.json", "--deepspeed = 'none.json': no such file"),
        ("launch ds_config.json --workers 2", "--deepspeed ds_config.json"),
        ("launch train.py --workers 2", "is a script; start it with: elaswave run --workers 2 train.py"),
        ("launch train.py --workers 3 --checkpoint.keep 1", "elaswave run --workers 3 --checkpoint.keep 1 train.py"),
        ("run my.toml", "is a config; start it with: elaswave launch my.toml --workers 2\n"),
        ("run my.toml --workers 3", "start it with: elaswave launch my.toml --workers 3\n"),
        (
            "run --workers 3 --faults kill.toml --name x --training.seed 1 my.toml --training.steps 5",
            "launch my.toml --workers 3 --faults kill.toml --training.seed 1 --run.name x --training.steps 5\n",
        ),
        ("doctor --workers 3 my.toml", "start it with: elaswave launch my.toml --workers 3\n"),
        ("run --nproc-per-node=2 train.py", "--nproc-per-node is an option of torchrun; use --workers"),
        ("run --nproc_per_node 2 train.py", "--nproc_per_node is an option of torchrun; use --workers"),
        ("run --master-port=29500 train.py", "--master-port is an option of torchrun; use --port"),
        ("run --nnodes=2 train.py", "--nnodes is an option of torchrun; leave it out, or start the job with torchrun"),
        ("run --wrokers 2 train.py --nnodes 2", "--workers in place of --wrokers"),
        ("doctor --nproc-per-node=2 train.py", "--nproc-per-node is an option of torchrun; use --workers"),
        ("launch my.toml --nproc-per-node=2", "--nproc-per-node is an option of torchrun; use --workers"),
        ("launch my.toml --workers 2 --max-restarts=3", "--max-restarts is an option of torchrun; leave it out"),
        ("launch folder --workers 2", "config = 'folder': is a folder"),
        ("launch nothere.toml --workers 2", "config = 'nothere.toml': no such file"),
        ("launch empty.toml --workers 2", "config = 'empty.toml': is empty"),
        ("launch zero.toml --workers 2 --training.steps 3", "config = 'zero.toml': is empty"),
        ("launch kill.toml --workers 2", "config = 'kill.toml': is a scenario of faults, not a config"),
        ("plan nothere.toml", "config = 'nothere.toml': no such file"),
        ("plan gpt_tinny.toml", "did you mean configs/train/gpt_tiny.toml?"),
        ("doctor --port 0", "--port = 0: give a number from 1 to 65535"),
        ("serve --listen 8080", "--listen = '8080': write it as HOST:PORT"),
        ("bench mtr", "did you mean mttr?"),
        ("bench start --workers x", "--workers: invalid integer value: 'x'; see: elaswave bench start --help"),
        ("bench mttr --config none.toml --contenders elaswave", "config = 'none.toml': no such file"),
    ],
)
def test_a_mistake_is_one_line(words: str, told: str, capsys: pytest.CaptureFixture[str]):
    assert status_of(words) == 2
    captured = capsys.readouterr()
    assert told in captured.err
    assert captured.out == ""
    assert len(captured.err.splitlines()) == 1
    assert not Path("runs").exists()


def test_a_value_may_look_like_an_option():
    words = ["--run.name", "--best", "--run.folder=--x"]
    assert Parser("launch", "", settings=True).parse_with_settings(words)[1] == words


def test_settings_may_come_first():
    parser = Parser("launch", "", settings=True)
    parser.add_argument("config")
    arguments, settings = parser.parse_with_settings(["--training.steps", "3", "my.toml"])
    assert arguments.config == "my.toml"
    assert settings == ["--training.steps", "3"]


OWN = """
import os

RANK = int(os.environ["RANK"])  # as every worker has it


class Net: ...
"""


def test_classes_of_ones_own_are_tried_once_in_a_process_like_a_worker(capsys: pytest.CaptureFixture[str]):
    Path("net.py").write_text(OWN)
    assert main(["launch", "my.toml", "--workers", "2", "--model.name", "net:Nett"]) == 2
    assert "net has no 'Nett'; did you mean Net?" in capsys.readouterr().err


def test_a_folder_without_write_permission(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    def refuse(self: Path, *_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "mkdir", refuse)  # root may write everywhere
    assert main(["run", "train.py"]) == 2
    assert "--runs = 'runs': no run folder can be made there (Permission denied)" in capsys.readouterr().err


def test_an_address_in_use(capsys: pytest.CaptureFixture[str], tmp_path: Path):
    (tmp_path / "runs/x/events").mkdir(parents=True)
    with contextlib.closing(socket.create_server(("127.0.0.1", 0))) as taken:
        port = taken.getsockname()[1]
        assert main(["serve", "x", "--listen", f"127.0.0.1:{port}"]) == 2
        assert "choose another one, such as 127.0.0.1:0" in capsys.readouterr().err
        assert main(["run", "--port", str(port), "train.py"]) == 2
        told = capsys.readouterr().err
        assert f"--port = {port}: address already in use: process {os.getpid()}" in told
        assert "listens there; choose another one" in told


@pytest.mark.parametrize("name", COMMANDS)
def test_help_fits_into_80_columns(name: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("COLUMNS", "80")
    commands = [[name]]
    for words in commands:
        with pytest.raises(SystemExit, match=r"^0$"):
            main([*words, "--help"])
        shown = capsys.readouterr().out
        assert [line for line in shown.splitlines() if len(line) > 80] == []
        commands += [[name, bench] for bench in re.findall(r"^  (\w+)  ", shown.partition("names:\n")[2], re.MULTILINE)]
    assert len(commands) > 10 or name != "bench"
