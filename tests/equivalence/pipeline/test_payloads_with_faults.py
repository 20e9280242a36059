"""Payloads with a memory of earlier tasks have the bits of one worker, whoever is killed and when.

Sums, importances, anchors and fields are optimizer state: they are cut, copied, moved and restored like any other.
"""

from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
from support import payloads
from support.lazy import needs
from support.training import Starter, check_resume, digests, fault, history_of

from elaswave.config import Config, load
from elaswave.lab.bench.fault_injection.campaign import Case, JobShape, run_case
from elaswave.lab.bench.fault_injection.schedules import random_faults
from elaswave.reports.history import History, config_toml

GRID = JobShape(stages=2, replicas=2)
pytestmark = needs("bench", "sklearn")


def toml(config: Config) -> str:
    return config_toml(config.model_dump(mode="json"))


Alone = Callable[[str], History]


@pytest.fixture(scope="module")
def alone(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> Alone:
    """Gives the fault-free run of one worker of a payload."""

    @cache
    def run_alone(name: str) -> History:
        folder = tmp_path_factory.mktemp("alone") / name
        return history_of(starter, folder, workers=1, config=toml(payloads.short(name)))

    return run_alone


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("seed", [1, 4, 6])
@pytest.mark.parametrize("name", payloads.NAMES)
def test_kills_hangs_leaves_and_joins(starter: Starter, folder: Path, alone: Alone, name: str, seed: int) -> None:
    config = payloads.short(name)
    schedule = random_faults(seed, GRID.workers, config.training.steps, faults=5)
    case = Case(seed=seed, grid=GRID, model=name, config=config, schedule=schedule)
    played = run_case(starter, folder, case, alone(name), timeout_s=200)
    assert not played.failure, f"{name}, seed {seed}\n{played.failure}"
    assert played.mismatches == 0
    assert played.counts["faults"]


@pytest.mark.slow
@pytest.mark.parametrize("name", payloads.NAMES)
def test_a_resumed_run_remembers_the_first_task(starter: Starter, folder: Path, name: str) -> None:
    check_resume(starter, folder, toml(payloads.short(name)), payloads.FIRST + 1)


@pytest.mark.slow
def test_elastic_weights_hold_the_first_task() -> None:
    config = payloads.lesson()
    held = payloads.learned(config)
    options = {**config.optimizer.options, "strength": 0.0, "per_sample": False}  # nothing is measured, so it is quick
    optimizer = config.optimizer.model_copy(update={"options": options})
    loose = payloads.learned(config.model_copy(update={"optimizer": optimizer}))
    assert held[0][0] == pytest.approx(loose[0][0], abs=0.02)
    assert held[1][0] >= loose[1][0] + 0.15
    assert held[1][1] >= 0.85


@pytest.mark.slow
def test_a_ready_config_loses_two_workers(starter: Starter, tmp_path: Path) -> None:
    """It follows the protocol of GEM, and they are killed where tasks change."""
    pytest.importorskip("mlxtend")
    values = load(payloads.FOLDER / "rotated_mnist.toml").model_dump(mode="json")
    values["training"]["steps"] = 12
    values["data"]["switches"] = [{"step": step, "source": "rotated mnist"} for step in (5, 9)]
    config = config_toml(values)
    alone = history_of(starter, tmp_path / "alone", workers=1, config=config)
    faults = fault([1], "commit", 4) + fault([0], "backward", 9)
    faulty = history_of(starter, tmp_path / "faulty", config=config, faults=faults, replace=False)
    assert len(faulty.faults) == 2
    assert len(digests(alone)) == 12
    assert digests(faulty) == digests(alone)
