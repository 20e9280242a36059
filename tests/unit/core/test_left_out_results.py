"""What a training's result lacks stays known through its checkpoints."""

import tomllib

import pytest
from support.training import TINY

from elaswave.config import from_mapping
from elaswave.core.wrong_results import note_left_out
from elaswave.launch.worker.status import failures_at_exit
from elaswave.train import train


@pytest.mark.parametrize("lacks", [[], ["an evaluation was left out"]])
def test_each_resumed_run_fails_for_what_an_earlier_one_has_left_out(lacks, tmp_path, monkeypatch):
    for steps in (1, 2, 3):
        (run_folder := tmp_path / f"run-{steps}").mkdir()
        monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(run_folder))
        failures_at_exit.clear()
        for text in lacks if steps == 1 else ():
            note_left_out(text)
        saving = {"every_steps": 1, "folder": str(tmp_path / "saved"), "resume": "auto"}
        settings = {"checkpoint": saving, "optimizer": {"schedule": "constant", "warmup_steps": 1}}
        train(from_mapping(tomllib.loads(TINY.format(steps=steps)) | settings | {"run": {"progress": False}}))
        assert [*failures_at_exit.values()] == lacks
