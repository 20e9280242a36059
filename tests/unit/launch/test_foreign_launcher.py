"""Processes that a launcher has started without our backend are refused, with the command that the user has meant."""

import os
import shlex
import sys
from pathlib import Path

import pytest

import elaswave
from elaswave import train
from elaswave.base import processes
from elaswave.errors import ConfigError
from elaswave.integrations.interface import launched
from elaswave.launch import command
from elaswave.launch.worker import arrival, foreign_launcher
from elaswave.launch.worker.foreign_launcher import refuse_separate_copies

BACKEND = "--rdzv-backend=elaswave"
OF_TORCHRUN = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "drawn"}
OF_WORKER = OF_TORCHRUN | {"ELASWAVE_RUN_ID": "drawn", "ELASWAVE_WORKERS": "2"}  # without the node's socket


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch):
    """Makes this process `python -u train.py --local_rank=1 --lr 1`, with these variables and ancestors."""

    def start(variables: dict[str, str], *ancestors: str) -> None:
        monkeypatch.setattr(os, "environ", variables)
        monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
        monkeypatch.setattr(sys, "orig_argv", ["python", "-u", "train.py", "--local_rank=1", "--lr", "1"])
        monkeypatch.setattr(arrival, "is_size_declared", False)
        monkeypatch.setattr(foreign_launcher, "ancestors", lambda: ancestors)
        monkeypatch.setattr(foreign_launcher, "command_of", shlex.split)
        monkeypatch.setattr(foreign_launcher, "program_words", lambda name, _: [name])
        monkeypatch.setattr(command.shutil, "which", lambda name: f"/env/bin/{name}")

    return start


def advice() -> str:
    with pytest.raises(ConfigError, match="each process would train a copy of its own") as refusal:
        refuse_separate_copies()
    return refusal.value.remedy.partition("start one job with: ")[2]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("python /env/bin/torchrun --nproc-per-node=2 a.py", f"torchrun {BACKEND} --nproc-per-node=2 a.py"),
        ("python /env/bin/torchrun --standalone a.py 'b c'", f"torchrun {BACKEND} --standalone a.py 'b c'"),
        ("python /other/torchrun --nnodes=2 -m a", f"/other/torchrun {BACKEND} --nnodes=2 -m a"),
        ("python /env/bin/torchrun --rdzv_backend c10d --rdzv_id 7 a.py", f"torchrun {BACKEND} --rdzv_id 7 a.py"),
        ("python /env/bin/torchrun --rdzv-backend=static a.py", f"torchrun {BACKEND} a.py"),
        ("python3 -u -m torch.distributed.run a.py", f"python3 -m torch.distributed.run {BACKEND} a.py"),
        ("python -m torch.distributed.launch a.py", f"python -m torch.distributed.launch {BACKEND} a.py"),
        ("python /env/bin/accelerate launch --multi_gpu a.py", f"accelerate launch {BACKEND} --multi_gpu a.py"),
    ],
)
def test_the_refusal_has_the_users_own_command_with_our_backend(started, typed: str, meant: str):
    started(OF_TORCHRUN, "", "bash wrapper.sh torchrun", typed, "timeout 60 torchrun")
    assert advice() == meant


@pytest.mark.parametrize(
    ("variables", "options"),
    [
        ({"WORLD_SIZE": "4"}, "--nproc-per-node=4"),
        ({"WORLD_SIZE": "4", "ELASWAVE_WORKERS": "4"}, "--nproc-per-node=4"),
        (OF_WORKER | {"TORCHELASTIC_RUN_ID": "of a torchrun within a worker"}, "--nproc-per-node=2"),
        (
            {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "a", "MASTER_PORT": "7"},
            "--nproc-per-node=2 --nnodes=2 --rdzv-endpoint=a:7",
        ),
    ],
)
def test_another_launchers_processes_get_a_command_of_torchrun(started, variables: dict[str, str], options: str):
    started(variables, "python /env/bin/deepspeed train.py")
    assert advice() == f"torchrun {BACKEND} {options} train.py --lr 1"


@pytest.mark.parametrize(
    "variables",
    [
        {},
        OF_TORCHRUN | {"WORLD_SIZE": "1"},
        {"ELASWAVE_WORKERS": "4"},
        {"SLURM_NTASKS": "4", "SLURM_PROCID": "1"},
        {"WORLD_SIZE": ""},
        OF_WORKER,
        OF_WORKER | {"ELASWAVE_NODE_SOCKET": "@node"},
    ],
)
def test_a_single_process_a_worker_and_its_child_may_train(started, variables: dict[str, str]):
    started(variables)
    refuse_separate_copies()
    assert sys.excepthook is sys.__excepthook__


def test_a_world_size_that_only_a_framework_is_shown_is_no_launchers(started, monkeypatch: pytest.MonkeyPatch):
    started({"ELASWAVE_WORKERS": "4"})
    monkeypatch.setattr(launched, "_install_world", lambda: None)
    monkeypatch.setattr(launched, "has_process_group", lambda: False)
    launched.check_launcher()
    assert os.environ["WORLD_SIZE"] == "4"
    refuse_separate_copies()


@pytest.mark.parametrize("entry", [lambda: elaswave.join(), launched.check_launcher])
def test_a_script_is_refused_in_one_line(started, entry, capsys: pytest.CaptureFixture[str]):
    started(OF_TORCHRUN)
    with pytest.raises(ConfigError) as refusal:
        entry()
    with pytest.raises(SystemExit, match="65"):
        sys.excepthook(ConfigError, refusal.value, refusal.tb)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("elaswave: error: WORLD_SIZE = '2': each process")


@pytest.mark.parametrize("variables", [{}, OF_TORCHRUN | {"WORLD_SIZE": "1"}])
def test_one_process_trains_a_config_and_saves_it_in_a_run_folder(started, variables: dict[str, str], tmp_path: Path):
    started(variables | {"ELASWAVE_RUNS": str(tmp_path)})
    config = Path(__file__).parents[3] / "configs/train/gpt_tiny.toml"
    assert train.main(["--config", str(config), "--training.steps=1"]) == 0
    assert [*tmp_path.glob("*/last/step-00000001/elaswave.json")]


def test_the_ancestors_begin_with_the_parent_and_a_missing_process_has_no_command():
    assert processes.ancestors()[0] == os.getppid()
    assert processes.command_of(-1) == [""]
