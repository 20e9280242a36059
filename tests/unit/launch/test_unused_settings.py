"""A setting that was given counts, or the user is told; a script's own options are left to it."""

import argparse
import sys

import pytest

from elaswave.config import LOOP_MODEL_NAME, from_mapping, load
from elaswave.config.given import SETTINGS_VARIABLE, loaded
from elaswave.errors import ConfigError
from elaswave.launch.command import COMMAND_VARIABLE, Command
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
        unused_settings.check(LOOP, informs_user=True)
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
    unused_settings.check(LOOP, informs_user=True)
    assert capsys.readouterr().err == ""


def test_a_script_that_drops_a_checkpoint_to_resume_from_is_warned_of(start, capsys):
    start("--checkpoint.resume=runs/a")
    _, unknown = argparse.ArgumentParser().parse_known_args()
    unused_settings.check(LOOP, informs_user=True)
    assert capsys.readouterr().err.endswith("use: elaswave run --checkpoint.resume=runs/a train.py\n")
    load(None, unknown)
    unused_settings.check(LOOP, informs_user=True)
    assert capsys.readouterr().err == ""


def test_what_only_the_script_could_use_is_refused_unless_it_asks_for_the_settings(start, monkeypatch):
    start()
    monkeypatch.setenv(SETTINGS_VARIABLE, "--training.seed 3 --optimizer.lr=0.5")
    with pytest.raises(ConfigError, match=r"optimizer\.lr = '0\.5': has no effect"):
        unused_settings.check(LOOP, informs_user=True)
    assert load(None, ["--optimizer.lr=0.1"]).optimizer.lr == 0.5
    unused_settings.check(LOOP, informs_user=True)
    monkeypatch.setenv(SETTINGS_VARIABLE, "--epochs 3")
    with pytest.raises(ConfigError, match="--epochs is no setting"):
        load(None)
