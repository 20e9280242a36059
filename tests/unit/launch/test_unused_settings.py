"""A setting that was given counts, or the user is told; a script's own options are left to it."""

import argparse
import importlib
import os
import sys

import pytest

from elaswave.config import LOOP_MODEL_NAME, Config, from_mapping, load
from elaswave.config.given import SETTINGS_VARIABLE, loaded
from elaswave.config.readers import watch
from elaswave.errors import ConfigError
from elaswave.launch.command import COMMAND_VARIABLE, Command
from elaswave.launch.launch_settings import with_launcher_settings
from elaswave.launch.worker import unused_settings

LOOP = from_mapping({}).model_copy(
    update={"model": from_mapping({}).model.model_copy(update={"name": LOOP_MODEL_NAME})}
)


@pytest.fixture
def start(monkeypatch):
    def start_script(*words):
        monkeypatch.setattr(sys, "argv", unused_settings.script_arguments(["train.py", *words]))
        command = Command(program=["elaswave", "run"], rest=["train.py", *words], is_elaswave=True)
        monkeypatch.setenv(COMMAND_VARIABLE, command.as_variable()[COMMAND_VARIABLE])
        monkeypatch.setattr(loaded, "was_called", False)
        monkeypatch.setattr(loaded, "overrides", set())

    return start_script


def test_a_script_that_reads_no_arguments_is_refused_with_the_right_command(start):
    start("--checkpoint.every-steps", "5", "--run.tensorboard", "--epochs=3")
    assert sys.argv[0] == "train.py"
    load(None, ["--checkpoint.every_steps=100"])
    with pytest.raises(ConfigError) as refusal:
        unused_settings.check_arguments(LOOP, informs_user=True)
    assert refusal.value.remedy.endswith(
        "elaswave run --checkpoint.every_steps=5 --run.tensorboard=true train.py --epochs=3"
    )


@pytest.mark.parametrize(
    "read",
    [
        lambda: argparse.ArgumentParser().parse_known_args(),
        lambda: list(sys.argv),
        lambda: " ".join(sys.argv),
        lambda: [*sys.argv],
        lambda: sys.argv[-1],
        lambda: sys.argv.pop(),
        lambda: "--x" in sys.argv,
    ],
)
def test_a_script_may_have_options_with_the_names_of_settings(start, capsys, read):
    start("--checkpoint.folder", "mine", "--training.steps=7", "--optimizer.lr=3")
    read()
    unused_settings.check_arguments(LOOP, informs_user=True)
    assert capsys.readouterr().err == ""


def test_a_script_that_drops_a_checkpoint_to_resume_from_is_warned_of(start, capsys):
    start("--checkpoint.resume=runs/a")
    _, unknown = argparse.ArgumentParser().parse_known_args()
    unused_settings.check_arguments(LOOP, informs_user=True)
    assert capsys.readouterr().err.endswith("use: elaswave run --checkpoint.resume=runs/a train.py\n")
    load(None, unknown)
    unused_settings.check_arguments(LOOP, informs_user=True)
    assert capsys.readouterr().err == ""


def test_the_launchers_settings_are_the_scripts_only_if_it_asks_for_them(start, monkeypatch):
    def unread(own):
        config = with_launcher_settings(own, os.environ)
        assert own.optimizer.lr
        return [setting.name for setting in unused_settings.unread_by_script(config, set())]

    start()
    watch(Config, is_on=True)
    monkeypatch.setenv(SETTINGS_VARIABLE, "--training.seed 3 --optimizer.lr=0.5")
    assert unread(from_mapping({"optimizer": {"lr": 0.1}})) == ["lr"]
    assert unread(load(None, ["--optimizer.lr=0.1"])) == []
    monkeypatch.setenv(SETTINGS_VARIABLE, "--epochs 3")
    with pytest.raises(ConfigError, match="--epochs is no setting"):
        load(None)


def test_a_script_that_keeps_its_processes_is_told_what_only_a_job_would_read(monkeypatch, capsys):
    monkeypatch.setenv(SETTINGS_VARIABLE, "--elasticity.tries=3 --run.name=a --run.tensorboard=true")
    unused_settings.warn_without_job()
    assert capsys.readouterr().err.startswith("elaswave: run.tensorboard: no effect")


def test_a_module_of_the_script_may_read_a_setting_only_in_the_loop(start, tmp_path, monkeypatch):
    start()
    config = load(None, ["--optimizer.beta1=0.8"])
    assert [setting.name for setting in unused_settings.unread_by_script(config, set())] == ["beta1"]
    (tmp_path / "own_momentum.py").write_text("def momentum(config):\n    return config.optimizer.beta1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(globals(), "momentum", importlib.import_module("own_momentum").momentum)
    assert unused_settings.unread_by_script(config, set()) == []
