"""Steps that are computed again, as gradients do not fit the scales of their sums, have the same bits in any job."""

from pathlib import Path

import pytest
from support.models.loud import TOML
from support.training import Starter, digests, fault, history_of

from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

AGAIN = [1, 3, 5, 6]
"""Steps whose gradients do not fit what the steps before have left."""


def run(starter: Starter, folder: Path, *settings: str, workers: int = 3, faults: str = "") -> dict[int, str]:
    history = history_of(starter, folder, workers=workers, config=TOML, overrides=settings, faults=faults)
    assert len(history.faults) == faults.count("[[fault]]")
    return digests(history)


def told(folder: Path) -> list[int]:
    """Steps that were computed again, in order."""
    return [event["step"] for event in Follower(folder).drain() if event["kind"] == Kind.SCALES]


@pytest.fixture(scope="module")
def alone(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    folder = tmp_path_factory.mktemp("alone") / "one"
    found = run(starter, folder, workers=1)
    assert told(folder) == AGAIN
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "faults"),
    [
        ([], fault([1], "forward", 1, nth=3, until=1) + fault([0], "backward", 5, nth=4, until=5)),
        (
            ["--parallelism.stages=2"],
            fault([2], "reduce", 1, nth=2, until=1) + fault([1], "forward", 3, nth=6, until=3),
        ),
        ([], fault([0], "vote", 3, nth=2, until=3) + fault([1], "gather", 5)),
        ([], fault([2], "vote", 1) + fault([1], "commit", 3) + fault([0], "snapshot", 5)),
    ],
)
def test_workers_that_are_killed_in_a_step_that_is_computed_again(starter, folder, alone, settings, faults):
    assert run(starter, folder, *settings, workers=4, faults=faults) == alone


@pytest.mark.slow
def test_bfloat16(starter, folder, tmp_path):
    settings = ["--training.precision=bf16"]
    faulty = run(starter, folder, *settings, faults=fault([1], "forward", 1, nth=4, until=1))
    assert faulty == run(starter, tmp_path / "alone", *settings, workers=1)


@pytest.mark.slow
def test_squares_of_gradients(starter, folder, tmp_path):
    """Steps 2 and 5 sum squares, which have scales of their own."""
    options = {"task_ends": "[2, 5]", "fisher_steps": 1, "per_sample": "true", "strength": 1e-16}
    settings = ["--optimizer.name=ewc", *(f"--optimizer.options.{name}={value}" for name, value in options.items())]
    settings += ["--training.micro_batch_size=1", "--training.clip_norm=1"]
    faulty = run(starter, folder, *settings, faults=fault([1], "forward", 2, nth=7, until=2))
    assert faulty == run(starter, tmp_path / "alone", *settings, workers=1)
    again = told(tmp_path / "alone")
    assert {1, 2, 5} <= set(again)
    assert told(folder) == again


@pytest.mark.slow
def test_scales_go_on_from_a_checkpoint(starter, folder, tmp_path, alone):
    run(starter, tmp_path / "first", "--checkpoint.every_steps=4", workers=2)
    found = run(starter, folder, f"--checkpoint.resume={tmp_path / 'first' / 'checkpoints' / 'step-00000004'}")
    assert found == {step: digest for step, digest in alone.items() if step > 4}
    assert told(folder) == AGAIN[2:]
