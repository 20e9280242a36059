"""The page for users of Megatron keeps its word: its recipe trains, resumes with a larger batch, and is exported."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from support.documented import ROOT
from support.lazy import Lazy, needs
from support.models.corpora import write_megatron

from elaswave.config import load
from elaswave.faults.checker import check, violations

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
PAGE = (ROOT / "docs/megatron.md").read_text()
ELASWAVE = Path(sys.executable).parent / "elaswave"


def block(language: str) -> str:
    return re.search(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)[1]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch) -> Path:
    """The working folder, with the recipe and corpora in which each token is followed by the next number."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mixtral").mkdir()
    (tmp_path / "mixtral/config.json").write_text(block("json"))
    (tmp_path / "recipe.toml").write_text(block("toml"))
    for name, first in (("web", 0), ("code", 16)):
        write_megatron(tmp_path / f"{name}_text_document", [first + np.arange(208) % 16] * 50, "uint16")
    return tmp_path


def test_the_recipe_is_a_valid_config(folder: Path):
    assert load(folder / "recipe.toml", []).parallelism.degrees.group_size == 2


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_commands_give_a_model_that_has_learned_both_corpora(folder: Path):
    for line in block("sh").splitlines():
        done = subprocess.run([ELASWAVE, *shlex.split(line)[1:]], capture_output=True, text=True, timeout=280)
        assert done.returncode == 0, f"{line}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    assert violations(check(folder / "runs/latest")) == []
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "trained")
    tokens = torch.arange(32).reshape(2, 16)
    assert model(tokens, labels=tokens).loss < np.log(32)  # better than a guess among the tokens that occur
