"""A random model keeps its bits in a real job, when a kill moves its cuts."""

from pathlib import Path

import pytest
from support.training import Starter, digests, fault, history_of

SCRIPT = "support.models.random_models"


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3))])
def test_a_kill_moves_the_cuts_and_changes_no_bit(starter: Starter, folder: Path, seed: int) -> None:
    words = [f"--training.seed={seed}"]
    reference = digests(history_of(starter, folder / "one", workers=1, overrides=words, module=SCRIPT))
    words.append("--parallelism.stages=3")
    kill = fault([seed % 3], "backward")
    history = history_of(
        starter, folder / "three", workers=3, overrides=words, faults=kill, module=SCRIPT, replace=False
    )
    assert digests(history) == reference
    assert len(history.faults) == 1
