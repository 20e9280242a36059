"""Evaluations give the figures of one worker, also with kills in their midst, and change no bit of the training."""

import pytest
from support.models.flooding import PAUSED
from support.training import MiniJob, digests

from elaswave.run.event_files import Follower

MIXER = ("--model.name=mixer", "--model.sequence_length=64", "--data.held_out=37")


def figures(folder):
    events = [event for event in Follower(folder).drain() if event["kind"] == "held_out"]
    return {event["step"]: (event["loss"], event["accuracy"], event["samples"]) for event in events}


@pytest.mark.slow
@pytest.mark.draw(1, always=["virtual_stages=2"])
@pytest.mark.parametrize("setting", ["virtual_stages=2", "stages=3", "fluid=true"])
def test_kills_in_an_evaluation_and_in_the_last_one(starter, folder, setting):
    with MiniJob(starter, folder / "one", workers=1, steps=4, overrides=(*MIXER, "--data.source=digits")) as job:
        reference = digests(job.wait())
    words = (*MIXER, "--data.source=support.models.dying_digits:DyingDigits", "--data.evaluate_every_steps=2")
    words += ("--parallelism.stages=2", f"--parallelism.{setting}", "--checkpoint.save_last=true")
    with MiniJob(starter, folder / "grid", workers=4, steps=4, overrides=words) as job:
        assert digests(job.wait()) == reference
    assert len([*job.folder.glob("killed-*")]) == 2
    of_grid = figures(job.folder)
    assert of_grid.keys() == {0, 2, 4}
    assert {step: of_grid[step] for step in (0, 4)} == figures(folder / "one")


def test_a_fast_stage_does_not_flood_the_next_one(starter, folder):
    words = ("--model.name=support.models.flooding:Flooding", "--parallelism.stages=2", "--elasticity.transport=tcp")
    words += ("--training.train_batch_size=64", "--data.held_out=64", "--snapshot.copies=0")
    with MiniJob(starter, folder, workers=2, steps=1, overrides=words, replace=False) as job:
        job.wait()
    assert job.statuses == [0, 0], job.log()
    assert figures(folder).keys() == {0, 1}
    assert PAUSED not in (folder / "workers.log").read_text()
