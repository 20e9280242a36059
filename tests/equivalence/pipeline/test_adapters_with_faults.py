"""From a trained model by way of importances to adapters that are held: each a job of its own, and the last is resumed.

Only adapters are trained, so only they have optimizer state to cut, copy and move; frozen weights come from the file.
"""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from support.training import Starter, check_resume, history_of

from elaswave.cli.export import run as export
from elaswave.config import from_mapping, load
from elaswave.reports.history import config_toml

CONFIGS = Path(__file__).parents[3] / "configs/train"
STEPS = 6


def small(name: str, **model: str) -> str:
    """A ready config, for 6 steps of a tiny model."""
    values: dict[str, Any] = load(CONFIGS / f"{name}.toml").model_dump(mode="json")
    values["model"] |= {"layers": 2, "width": 32, "heads": 2, "sequence_length": 16, **model}
    values["training"] |= {"steps": STEPS}
    values["checkpoint"] |= {"every_steps": STEPS}
    values["optimizer"] |= {"warmup_steps": 0}
    values["data"] |= {"source": "stdlib", "path": ""}
    values["elasticity"] |= {"collective_timeout_s": 20.0}
    if name == "importance":
        values["optimizer"]["options"] |= {"task_ends": [STEPS], "fisher_steps": STEPS}
    return config_toml(from_mapping(values).model_dump(mode="json"))


@pytest.fixture(scope="module")
def base(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model with how much its weights matter."""
    folder = tmp_path_factory.mktemp("base")
    history_of(starter, folder / "trained", config=small("gpt_tiny"), workers=2)
    export([str(folder / "trained"), str(folder / "trained.safetensors")])
    measuring = small("importance", base=str(folder / "trained.safetensors"))
    history_of(starter, folder / "measured", config=measuring, workers=2)
    export([str(folder / "measured"), str(folder / "base.safetensors"), "--state", "importance"])
    return folder / "base.safetensors"


@pytest.mark.slow
def test_measuring_leaves_weights_where_they_are(base: Path) -> None:
    with safe_open(base, "pt") as measured, safe_open(base.with_name("trained.safetensors"), "pt") as trained:
        for name in trained.keys():  # noqa: SIM118
            assert torch.equal(trained.get_tensor(name), measured.get_tensor(name)), name
            importance = measured.get_tensor(f"{name}.importance")
            assert importance.min() >= 0
            assert importance.max() > 0


@pytest.mark.slow
def test_adapters_resume(starter: Starter, folder: Path, base: Path) -> None:
    check_resume(starter, folder, small("lora", base=str(base)), 4)
