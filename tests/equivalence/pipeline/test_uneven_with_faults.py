"""What counts of a step is kept with what has been computed of it: the same loss, targets and bits after faults."""

from pathlib import Path

import pytest
from support.models import uneven
from support.training import Starter, digests, fault, history_of

from elaswave.reports.history import History


def steps_of(history: History) -> dict[int, tuple[float, int]]:
    return {commit.step: (commit.loss, commit.tokens) for commit in history.commits}


@pytest.fixture(scope="module")
def alone(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> History:
    config = uneven.TOML.replace("stages = 2", "stages = 1")
    return history_of(starter, tmp_path_factory.mktemp("alone") / "one", workers=1, config=config)


@pytest.mark.slow
@pytest.mark.parametrize("phases", [("backward", "commit"), ("vote", "snapshot"), ("step", "snapshot")])
def test_stages_that_lose_workers_count_the_same_targets(
    starter: Starter, folder: Path, alone: History, phases: tuple[str, str]
) -> None:
    faults = fault([1], phases[0], 2) + fault([1, 2], phases[1], 4)
    options = {"config": uneven.TOML, "faults": faults}
    history = history_of(starter, folder, workers=4, **options)
    assert digests(history) == digests(alone)
    assert steps_of(history) == steps_of(alone)
    assert len({tokens for _, tokens in steps_of(alone).values()}) > 1, "steps must differ in what counts"
