"""What `elaswave launch` starts, and what it says at the end."""

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from elaswave.base import device
from elaswave.cli.main import main
from elaswave.config import load
from elaswave.run.event_fields import Checkpoint
from elaswave.run.event_files import JsonlSink
from elaswave.run.events import Recorder
from elaswave.run.run_folder import SPACE_BYTES


@pytest.fixture
def config_file(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(f'[run]\nfolder = "{tmp_path}/runs"\n')
    return path


def test_checkpoints_need_space(config_file: Path, capsys: pytest.CaptureFixture[str], torchrun, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=SPACE_BYTES))
    words = ["launch", str(config_file), "--workers", "2", "--checkpoint.every_steps"]
    assert main([*words, "0"]) == 0
    assert main([*words, "10"]) == 1
    assert "MiB are free" in capsys.readouterr().err
    assert len(torchrun.commands) == 1


def test_torch_is_asked_for_the_device_where_the_kernel_shows_one(config_file: Path, monkeypatch: pytest.MonkeyPatch):
    exists, driver, shown = Path.exists, Path("/dev/nvidia0"), []
    monkeypatch.setattr(Path, "exists", lambda path: path in shown if path == driver else exists(path))
    monkeypatch.setattr(device, "choose", lambda wanted, rank: pytest.fail("was asked"))
    assert main(["launch", str(config_file), "--workers", "2"]) == 0
    shown.append(driver)
    with pytest.raises(pytest.fail.Exception, match="was asked"):
        main(["launch", str(config_file), "--workers", "2"])


@pytest.mark.parametrize(("workers", "agents", "shares"), [(4, 1, [4]), (5, 2, [3, 2]), (3, 3, [1, 1, 1])])
def test_workers_are_shared_evenly_by_agents_of_plain_torchrun(
    config_file: Path, torchrun, workers: int, agents: int, shares: list[int]
):
    assert main(["launch", str(config_file), "--workers", str(workers), "--agents", str(agents)]) == 0
    for command, share in zip(torchrun.commands, shares, strict=True):
        assert f"--nproc-per-node={share}" in command
        assert "-m elaswave.train --config" in " ".join(command)


def test_workers_read_the_config_as_it_was_at_the_start(config_file: Path, torchrun):
    text = config_file.read_text()
    config_file.write_text(text, encoding="utf-16")
    assert main(["launch", str(config_file), "--workers", "2"]) == 0
    config_file.write_text("[training]\nsteps = 3\n")  # for the next job, while this one runs
    ((*_, started),) = torchrun.commands
    assert Path(started).read_text() == text
    assert main(["report", str(Path(started).parent)]) == 0  # the launcher has told how it ended


def test_a_config_of_deepspeed_yields_to_the_command_line(config_file: Path, tmp_path: Path, torchrun):
    settings = {"train_micro_batch_size_per_gpu": 3, "gradient_clipping": 0.5, "optimizer": {"type": "AdamW"}}
    (tmp_path / "ds.json").write_text(json.dumps(settings))
    words = [str(config_file), "--workers=2", f"--deepspeed={tmp_path / 'ds.json'}", "--training.clip_norm=2"]
    assert main(["launch", *words]) == 0
    (command,) = torchrun.commands
    training = load(config_file, [word for word in command if word.startswith("--training.")]).training
    assert training.train_batch_size == 6
    assert training.micro_batch_size == 3
    assert training.clip_norm == 2


def test_a_pipe_is_no_config(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    os.mkfifo(tmp_path / "pipe")
    assert main(["launch", str(tmp_path / "pipe"), "--workers", "2"]) == 2
    assert "must be a regular file; a pipe can be read only once" in capsys.readouterr().err


@pytest.mark.parametrize("saved", [True, False])
def test_a_stopped_job_is_continued_only_from_a_checkpoint_of_its_own(
    config_file: Path, torchrun, capsys: pytest.CaptureFixture[str], saved: bool
):
    def run(folder: Path) -> int:
        if saved:
            recorder = Recorder((JsonlSink(folder, node_id="x"),))
            recorder.emit(Checkpoint, step=8, path=str(folder / "checkpoints/step-00000008"), bytes=1)
            recorder.close()
        return 130

    torchrun.run = run
    kept = config_file.parent / "kept"  # holds a checkpoint of another job
    (kept / "step-00000900").mkdir(parents=True)
    (kept / "step-00000900/elaswave.json").write_text("{}")
    assert main(["launch", str(config_file), "--workers", "2", f"--checkpoint.folder={kept}"]) == 130
    told = capsys.readouterr().out.splitlines()[-1]
    assert "stopped by a signal" in told
    assert told.endswith("checkpoints/step-00000008") if saved else "checkpoint" not in told
    assert (
        f"elaswave launch {config_file} --workers 2 --checkpoint.folder={kept} --checkpoint.resume=" in told
    ) == saved


def test_the_variable_says_where_runs_are_unless_a_setting_does(tmp_path: Path, monkeypatch):
    config = tmp_path / "plain.toml"
    config.write_text("[training]\nsteps = 5\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ELASWAVE_RUNS", "elsewhere")
    for words, parent in (([], "elsewhere"), (["--run.folder=chosen"], "chosen")):
        assert main(["launch", str(config), "--workers", "2", *words]) == 0
        assert (tmp_path / parent / "latest").is_dir()
    assert not (tmp_path / "runs").exists()
