"""What `elaswave run` makes of its command line."""

import shlex
from pathlib import Path

import pytest
import torch

from elaswave.cli.main import main
from elaswave.config import Config, load
from elaswave.launch.launch_settings import with_launcher_settings


@pytest.mark.parametrize(("device", "workers"), [("nvidiactl", 2), ("nvidia0", 3), ("kfd", 3), ("dri/renderD128", 3)])
def test_one_worker_for_each_accelerator(device: str, workers: int, torchrun, tmp_path: Path, monkeypatch):
    """Torch, which takes long to import, is asked only where the kernel shows a device."""
    (tmp_path / device).parent.mkdir(exist_ok=True)
    (tmp_path / device).touch()
    glob = Path.glob
    monkeypatch.setattr(Path, "glob", lambda path, name: glob(tmp_path if path == Path("/dev") else path, name))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 3)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("import elaswave")
    assert main(["run", "train.py"]) == 2, "the script has not joined a job"
    assert f"--nproc-per-node={workers}" in torchrun.commands[0]


def test_options_before_the_script_win_over_its_own_settings(started):
    options = ["--checkpoint.every_steps=100", "--checkpoint.resume", "auto", "--elasticity.recheck=0"]
    job = started("run", *options, "my train.py", "--checkpoint", "mine.pt")
    assert job.command == ("my train.py", "--checkpoint", "mine.pt")
    checkpoint = with_launcher_settings(load(None, ["--checkpoint.every_steps=7"]), job.environment).checkpoint
    assert checkpoint.every_steps == 100
    assert checkpoint.resume == "auto"
    assert with_launcher_settings(load(None, []), job.environment).elasticity.recheck == 0
    assert main(["run", "--checkpoint.every_steps=often", "my train.py"]) == 2


@pytest.fixture
def started(tmp_path, monkeypatch):
    """Runs a command line up to the start of its agents, and returns its job."""
    jobs = []
    monkeypatch.setattr("elaswave.cli.run.run_to_end", lambda _config, job, *_, **__: jobs.append(job) or 1)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my train.py").write_text("pass")

    def start(*words):
        assert main(words) == 1
        return jobs.pop()

    return start


def test_every_setting_can_stand_before_the_script(started):
    defaults = Config().model_dump(mode="json")
    values = {
        f"{section}.{key}": ",".join(value) if isinstance(value, list) else str(value)
        for section, settings in defaults.items()
        for key, value in settings.items()
        if value is not None and not isinstance(value, dict) and f"{section}.{key}" != "data.switches"
    }
    job = started("run", *(word for key, value in values.items() for word in (f"--{key}", value)), "my train.py")
    config = with_launcher_settings(Config(), job.environment)
    assert config.model_dump(mode="json") == defaults
    assert all(key.split(".")[1] in getattr(config, key.split(".")[0]).model_fields_set for key in values)


@pytest.mark.parametrize("text", ["total,best", '["total", "best"]'])
def test_a_list_of_the_agents_settings_reaches_the_workers(started, text):
    job = started("run", "--elasticity.may_lose", text, "my train.py")
    assert with_launcher_settings(Config(), job.environment).elasticity.may_lose == ("total", "best")


def test_the_command_that_resumes_starts_the_same_job_without_its_faults(started, tmp_path):
    (tmp_path / "kill.toml").write_text('[[fault]]\nwhat = "kill"\nranks = [1]\nstep = 3\n')
    options = ["--workers=3", "--faults", "kill.toml", "--run.name", "a b", "--training.numerics", "fast"]
    first = started("run", *options, "my train.py", "--note", "it's $HOME", "--checkpoint.resume", "old")
    hint = str(first.started_by.resuming("runs/a b/step-00000008", "old"))
    words = shlex.split(hint)
    again = started(*words[words.index("run") :])
    assert again.workers == (3,)
    assert again.command == ("my train.py", "--note", "it's $HOME")
    assert again.run_id.split("-", 2)[2].startswith("a-b")
    assert "ELASWAVE_FAULTS" not in again.environment
    config = with_launcher_settings(load(None, ["--checkpoint.resume=auto"]), again.environment)
    assert config.checkpoint.resume == "runs/a b/step-00000008"
    assert config.training.numerics == "fast"
    assert with_launcher_settings(config, again.environment, training=1).checkpoint.resume == ""


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--run.tensorboard"], "run.tensorboard = 'my train.py': input should be a valid boolean"),
        (["--checkpoint.every_step=3"], "did you mean checkpoint.every_steps?"),
        (["--spares=2", "--elasticity.spares=3"], "is the same setting as --spares"),
    ],
)
def test_wrong_settings_are_refused_before_anything_starts(started, capsys, words, message):
    assert main(["run", *words, "my train.py"]) == 2
    assert message in capsys.readouterr().err
