"""Ordinary scripts give plain PyTorch's results in a job of one process. Every refusal must let them all pass."""

from importlib import import_module

import pytest
from support.habits.comparing import assert_like_torch
from support.habits.run import SCRIPTS, results


@pytest.mark.parametrize("engine", ["pipeline", "loop"])
@pytest.mark.parametrize("script", SCRIPTS)
def test_a_script_gives_the_results_of_torch(script, engine, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert_like_torch(results(script, engine, "--checkpoint.every_steps=5", "--checkpoint.folder=saved"), script)


def test_the_scripts_have_many_habits():
    assert len({habit for script in SCRIPTS for habit in import_module(f"support.habits.{script}").HABITS}) >= 30
