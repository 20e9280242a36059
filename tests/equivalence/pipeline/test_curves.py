"""TensorBoard and a logger get the same curves, with each step once, although their writers die and the run resumes."""

import json
from pathlib import Path

import pytest
from support.training import Starter, fault, history_of
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from elaswave.base.grouping import grouped

SCRIPT = "support.scripts.watched_script"
WORDS = ("--run.tensorboard=true", "--parallelism.stages=2", "--checkpoint.every_steps=2", "--checkpoint.keep=9")
WORDS += ("--data.held_out=4", "--data.evaluate_every_steps=2")
EVERY_STEP = ("loss", "norm", "lr", "tokens_per_s", "last_stage", "everywhere")


def curves_of_tensorboard(run: Path):
    board = EventAccumulator(str(run / "tensorboard")).Reload()
    return {tag: [(point.step, point.value) for point in board.Scalars(tag)] for tag in board.Tags()["scalars"]}


def test_curves_go_on_through_kills_of_their_writers_and_a_resume(starter: Starter, folder: Path):
    # The first writer dies when its step is decided but not yet committed, the second one in the midst of a step.
    kills = fault([0], "gather", 2) + fault([1], "forward", 4)
    history = history_of(starter, folder / "first", workers=4, steps=6, overrides=WORDS, faults=kills, module=SCRIPT)
    assert len(history.faults) == 2
    rows = [json.loads(line) for line in (folder / "logged.jsonl").read_text().splitlines()]
    assert [step for step, _ in rows] == sorted(step for step, _ in rows), "W&B drops a row that goes back"
    logged = grouped((name, (step, value)) for step, values in rows for name, value in values.items())
    steps = {name: [step for step, _ in points] for name, points in logged.items()}
    assert {name: steps[name] for name in EVERY_STEP} == {name: [1, 2, 3, 4, 5, 6] for name in EVERY_STEP}
    assert logged["last_stage"] == [(step, step) for step in range(1, 7)]
    assert steps["held_out/stdlib/loss"] == steps["held_out/stdlib/perplexity"] == [0, 2, 4, 6]
    drawn = curves_of_tensorboard(folder / "first")
    of_job = {tag.removeprefix("train/").removeprefix("logged/"): points for tag, points in drawn.items()}
    assert of_job.keys() == logged.keys()
    for name in ("loss", "norm", "lr", "last_stage", "everywhere", "held_out/stdlib/perplexity"):
        assert dict(of_job[name]) == pytest.approx(dict(logged[name]))
        assert len(of_job[name]) == len(logged[name])

    words = (*WORDS, f"--checkpoint.resume={folder}/first/checkpoints/step-00000004")
    history_of(starter, folder / "second", workers=1, steps=8, overrides=words, module=SCRIPT)
    resumed = curves_of_tensorboard(folder / "second")
    assert [step for step, _ in resumed["train/loss"]] == [*range(1, 9)]
    assert [step for step, _ in resumed["held_out/stdlib/loss"]] == [0, 2, 4, 6, 8]
    assert curves_of_tensorboard(folder / "first") == drawn
